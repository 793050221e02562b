# Objects that every release supports.
apiVersion: v1
kind: Secret
metadata: {name: login, labels: {app: site}}
stringData: {password: swordfish}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: site, annotations: {example.org/note: "Grüße"}}
data: {index.html: welcome}
binaryData: {bytes: AAEC/w==}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: robot}
---
apiVersion: v1
kind: Service
metadata: {name: site}
spec: {selector: {app: site}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: site}
spec:
  selector: {matchLabels: {app: site}}
  template:
    metadata: {labels: {app: site}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: httpd
        image: busybox
        imagePullPolicy: IfNotPresent
        command: [httpd, -f, -p, "8080", -h, /www]
        volumeMounts: [{name: www, mountPath: /www}, {name: login, mountPath: /login}]
      volumes:
      - {name: www, configMap: {name: site}}
      - {name: login, secret: {secretName: login}}
