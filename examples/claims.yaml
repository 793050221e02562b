# A StatefulSet with a persistent volume of the default StorageClass. See docs/storage/volumes.md.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: db
spec:
  selector:
    matchLabels: {app: db}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec:
      accessModes: [ReadWriteOnce]
      resources:
        requests: {storage: 64Mi}
  template:
    metadata:
      labels: {app: db}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: main
        image: busybox
        command: [sh, -c, 'date >>/data/starts; cat /data/starts; exec sleep 1000000']
        volumeMounts:
        - {name: data, mountPath: /data}
