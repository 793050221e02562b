# A StatefulSet whose volume fails over when its machine is lost. See docs/storage/replicated-volumes.md.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: ledger
spec:
  selector:
    matchLabels: {app: ledger}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec:
      storageClassName: replicated
      accessModes: [ReadWriteOnce]
      resources:
        requests: {storage: 64Mi}
  template:
    metadata:
      labels: {app: ledger}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: main
        image: busybox
        command: [sh, -c, 'echo "$(date) on $NODE" >>/data/starts; sync /data/starts /data; cat /data/starts; exec sleep 1000000']
        env:
        - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        volumeMounts:
        - {name: data, mountPath: /data}
