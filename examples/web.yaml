# A web server in two copies, and a port of every machine that leads to them; docs/tasks/first-application.md goes through it.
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
      # This server has nothing to finish, and does not hear that it is to end.
      terminationGracePeriodSeconds: 3
      containers:
        - name: web
          image: busybox:1.35
          command: [sh, -c, 'echo "$GREETING" > /tmp/index.html && exec httpd -f -p 8080 -h /tmp']
          env:
            - {name: GREETING, value: Hello}
          ports:
            - containerPort: 8080
          # A pod gets requests, and an update goes on, when this succeeds.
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
    # Pods ask `web`, port 80; everybody else asks any machine, port 30080.
    - {port: 80, targetPort: 8080, nodePort: 30080}
