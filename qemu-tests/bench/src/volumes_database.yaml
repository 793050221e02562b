# PostgreSQL on one of the directories under test. The words in capitals are replaced.
apiVersion: v1
kind: Pod
metadata: {name: TARGET}
spec:
  nodeSelector: {kubernetes.io/hostname: n1}
  hostNetwork: true
  securityContext: {runAsUser: 65534, runAsGroup: 65534}
  containers:
  - name: postgres
    image: postgres
    command:
    - sh
    - -ec
    - |
      mkdir /data/db; tar -xf /seed.tar -C /data/db; chmod 700 /data/db; sync -f /data
      exec /usr/lib/postgresql/15/bin/postgres -D /data/db -p PORT -c shared_buffers=32MB -c max_wal_size=128MB
    volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, VOLUME}]
