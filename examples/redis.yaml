# A single Redis server and its Service.
#
#   kubectl apply -f examples/redis.yaml
#   kubectl rollout status deployment/redis-master
#   kubectl exec deploy/redis-master -- redis-cli ping
#
# Persistence is off: a replacement pod starts empty.
apiVersion: v1
kind: Service
metadata:
  name: redis-master
  labels:
    app: redis
    role: master
    tier: backend
spec:
  # The Service routes to ready pods with these labels.
  selector:
    app: redis
    role: master
    tier: backend
  ports:
    - name: redis
      port: 6379
      targetPort: redis
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: redis-master
  labels:
    app: redis
    role: master
    tier: backend
spec:
  # Additional replicas would each hold different data.
  replicas: 1
  selector:
    matchLabels:
      app: redis
      role: master
      tier: backend
  template:
    metadata:
      labels:
        app: redis
        role: master
        tier: backend
    spec:
      containers:
        - name: master
          # A local cluster's registry serves Debian's build under this name.
          image: redis:7.0.15-bookworm
          # Requests for scheduling; no limits.
          resources:
            requests:
              cpu: 100m
              memory: 100Mi
          ports:
            - name: redis
              containerPort: 6379
