# Debian's nfs-kernel-server, with the options of a shared volume, on a `local` claim.
apiVersion: v1
kind: Pod
metadata: {name: debian}
spec:
  nodeSelector: {kubernetes.io/hostname: n2}
  containers:
  - name: server
    image: nfs-server
    securityContext: {privileged: true}
    command:
    - sh
    - -ec
    - |
      mkdir -p /var/lib/nfs; touch /etc/exports /var/lib/nfs/etab /var/lib/nfs/rmtab
      echo "nfs 2049/tcp" >/etc/services; printf "tcp 6 TCP\nudp 17 UDP\n" >/etc/protocols
      mount -t nfsd nfsd /proc/fs/nfsd
      /usr/sbin/exportfs -o rw,sync,fsid=0,no_root_squash,no_subtree_check '*:/export'
      /usr/sbin/rpc.nfsd --no-nfs-version 3 --grace-time 10 8
      exec /usr/sbin/rpc.mountd --foreground --no-nfs-version 3
    readinessProbe: {exec: {command: [grep, -q, "Y", /proc/fs/nfsd/v4_end_grace]}, timeoutSeconds: 5}
    volumeMounts: [{name: export, mountPath: /export}]
  volumes: [{name: export, persistentVolumeClaim: {claimName: export}}]
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: single}
provisioner: replicated.podium.dev
parameters: {copies: "1"}
volumeBindingMode: WaitForFirstConsumer
