# open-iscsi's daemon on every node, for CSI drivers that attach iSCSI volumes. See docs/storage/iscsi.md.
#
# Replace the image with one that has open-iscsi and a shell.
apiVersion: v1
kind: Namespace
metadata:
  name: iscsi
  labels:
    pod-security.kubernetes.io/enforce: privileged
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: iscsid
  namespace: iscsi
spec:
  selector:
    matchLabels: {app: iscsid}
  template:
    metadata:
      labels: {app: iscsid}
    spec:
      # The kernel's iSCSI interface exists only in the host's network namespace.
      hostNetwork: true
      hostPID: true
      priorityClassName: system-node-critical
      tolerations: [{operator: Exists}]
      automountServiceAccountToken: false
      containers:
        - name: iscsid
          image: example.org/open-iscsi:2.1
          command:
            - sh
            - -ec
            - |
              chroot /proc/1/root /usr/sbin/modprobe iscsi_tcp
              exec iscsid --foreground
          securityContext: {privileged: true}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          volumeMounts:
            - {name: config, mountPath: /etc/iscsi}
            - {name: database, mountPath: /var/lib/iscsi}
            - {name: locks, mountPath: /run/lock/iscsi}
            - {name: udev, mountPath: /run/udev, readOnly: true}
            - {name: dev, mountPath: /dev}
      volumes:
        - {name: config, hostPath: {path: /etc/iscsi}}
        - {name: database, hostPath: {path: /var/lib/iscsi, type: DirectoryOrCreate}}
        - {name: locks, hostPath: {path: /run/lock/iscsi, type: DirectoryOrCreate}}
        - {name: udev, hostPath: {path: /run/udev}}
        - {name: dev, hostPath: {path: /dev}}
