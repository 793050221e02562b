# A StatefulSet, a DaemonSet and a CronJob. See docs/applications/workloads.md.
#
#   kubectl apply -f examples/workloads.yaml
#   kubectl rollout status statefulset/member
#   kubectl create job now --from=cronjob/roll-call
apiVersion: v1
kind: Service
metadata:
  name: members
spec:
  # Headless Service: gives each pod a DNS name, such as member-0.members.
  clusterIP: None
  selector: {app: member}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: member
spec:
  serviceName: members
  replicas: 2
  selector:
    matchLabels: {app: member}
  template:
    metadata:
      labels: {app: member}
    spec:
      terminationGracePeriodSeconds: 1
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                labelSelector:
                  matchLabels: {app: member}
                topologyKey: kubernetes.io/hostname
      containers:
        - name: server
          image: busybox
          imagePullPolicy: IfNotPresent
          # Serves the pod's name at /hostname.
          command: [httpd, -f, -p, "8080", -h, /etc]
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: census
spec:
  selector:
    matchLabels: {app: census}
  template:
    metadata:
      labels: {app: census}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: census
          image: busybox
          imagePullPolicy: IfNotPresent
          # Lists the directory that a log shipper would read.
          command: [sh, -c, "while ls /logs; do sleep 600; done"]
          volumeMounts:
            - {name: logs, mountPath: /logs, readOnly: true}
      volumes:
        - name: logs
          hostPath: {path: /var/log/pods}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: roll-call
spec:
  schedule: "0 7 1 jan *"
  timeZone: Europe/Berlin
  jobTemplate:
    spec:
      # One pod per StatefulSet replica.
      completionMode: Indexed
      completions: 2
      parallelism: 2
      template:
        spec:
          restartPolicy: Never
          initContainers:
            # Sidecar: starts before the main container and is stopped after it exits.
            - name: helper
              restartPolicy: Always
              image: busybox
              imagePullPolicy: IfNotPresent
              command: [sh, -c, "trap 'echo dismissed; exit' USR1; httpd -p 80; sleep 1000000 & wait"]
              startupProbe: {tcpSocket: {port: 80}, periodSeconds: 1, failureThreshold: 60}
              lifecycle: {stopSignal: SIGUSR1}
          containers:
            - name: call
              image: busybox
              imagePullPolicy: IfNotPresent
              command: [sh, -c, 'printf "GET /hostname HTTP/1.0\r\n\r\n" | nc -w 20 member-$JOB_COMPLETION_INDEX.members 8080 | grep member']
