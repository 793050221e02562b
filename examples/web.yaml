# A web server with two replicas and a NodePort Service. See docs/applications/first-application.md.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
spec:
  replicas: 2
  selector:
    matchLabels: {app: web}
  template:
    metadata:
      labels: {app: web}
    spec:
      # The server ignores SIGTERM and needs no graceful shutdown.
      terminationGracePeriodSeconds: 3
      containers:
        - name: web
          image: busybox:1.35
          command: [sh, -c, 'echo "$GREETING" > /tmp/index.html && exec httpd -f -p 8080 -h /tmp']
          env:
            - {name: GREETING, value: Hello}
          ports:
            - containerPort: 8080
          # Traffic and rolling updates wait for this probe.
          readinessProbe:
            tcpSocket: {port: 8080}
            periodSeconds: 1
---
apiVersion: v1
kind: Service
metadata:
  name: web
spec:
  type: NodePort
  selector: {app: web}
  ports:
    # Pods connect to web:80. External clients connect to port 30080 of any node.
    - {port: 80, targetPort: 8080, nodePort: 30080}
