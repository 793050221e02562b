# A pod on n1 with a local and a replicated volume. Needs a cluster of two machines.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: two-replicas}
provisioner: replicated.podium.dev
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
parameters: {copies: "2"}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: files}
spec:
  selector: {matchLabels: {app: files}}
  template:
    metadata: {labels: {app: files}}
    spec:
      nodeSelector: {kubernetes.io/hostname: n1}
      terminationGracePeriodSeconds: 1
      containers:
      - name: shell
        image: busybox
        imagePullPolicy: IfNotPresent
        command: [sleep, "1000000"]
        volumeMounts: [{name: local, mountPath: /local}, {name: replicated, mountPath: /replicated}]
  volumeClaimTemplates:
  - metadata: {name: local}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}
  - metadata: {name: replicated}
    spec: {storageClassName: two-replicas, accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}
