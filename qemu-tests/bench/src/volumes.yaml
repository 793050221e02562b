# fio with a volume of each class, and a directory of the disk that stores them.
apiVersion: v1
kind: Pod
metadata: {name: fio}
spec:
  nodeSelector: {kubernetes.io/hostname: n1}
  hostNetwork: true
  containers:
  - name: fio
    image: fio
    command: [sleep, "1000000"]
    volumeMounts: [{name: disk, mountPath: /hostpath}, {name: local, mountPath: /local}, {name: replicated, mountPath: /replicated}]
  volumes:
  - {name: disk, hostPath: {path: /var/lib/bench, type: DirectoryOrCreate}}
  - {name: local, persistentVolumeClaim: {claimName: local}}
  - {name: replicated, persistentVolumeClaim: {claimName: replicated}}
---
apiVersion: v1
kind: Pod
metadata: {name: secondary}
spec:
  nodeSelector: {kubernetes.io/hostname: n2}
  hostNetwork: true
  containers: [{name: fio, image: fio, command: [sleep, "1000000"]}]
