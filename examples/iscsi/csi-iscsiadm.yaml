# Replaces the script with which csi-driver-iscsi runs the host's iscsiadm. This one runs it in the pod of iscsid.yaml.
apiVersion: v1
kind: ConfigMap
metadata:
  name: configmap-csi-iscsiadm
  namespace: kube-system
data:
  iscsiadm: |
    #!/bin/sh
    for name in $(grep -slx iscsid /host/proc/[0-9]*/comm); do
      process=${name%/comm}
      # Any pod can give a process that name, but few may use the host's network.
      if [ "$process/ns/net" -ef /host/proc/1/ns/net ]; then
        exec chroot "$process/root" iscsiadm "$@"
      fi
    done
    echo "iscsid is not running on this node" >&2
    exit 1
