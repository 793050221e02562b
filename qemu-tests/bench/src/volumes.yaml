# fio with a volume of each class, and a directory of the disk that stores them.
apiVersion: v1
kind: Pod
metadata: {name: fio}
spec:
  nodeSelector: {kubernetes.io/hostname: n1}
  containers:
  - name: fio
    image: fio
    command: [sleep, "1000000"]
    securityContext: {privileged: true}
    volumeMounts: [{name: disk, mountPath: /disk}, {name: local, mountPath: /local}, {name: replicated, mountPath: /replicated}]
  volumes:
  - {name: disk, hostPath: {path: /var/lib/bench, type: DirectoryOrCreate}}
  - {name: local, persistentVolumeClaim: {claimName: local}}
  - {name: replicated, persistentVolumeClaim: {claimName: replicated}}
