apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: viewer, namespace: shop}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: viewer, namespace: shop}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}
subjects: [{kind: ServiceAccount, name: viewer, namespace: shop}]
---
# A rollout that takes long enough to be watched.
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: shop}
spec:
  replicas: 4
  minReadySeconds: 6
  strategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - {name: web, image: busybox, imagePullPolicy: IfNotPresent, command: [httpd, -f]}
---
# Numbers its lines, and writes markup that must stay text.
apiVersion: v1
kind: Pod
metadata: {name: till, namespace: shop}
spec:
  serviceAccountName: viewer
  terminationGracePeriodSeconds: 1
  containers:
  - name: till
    image: busybox
    imagePullPolicy: IfNotPresent
    command:
    - sh
    - -c
    - n=0; while sleep 1; do n=$((n + 1)); echo "order $n paid, $((n % 4 + 1)) items, note <b>gift</b>"; done
---
# Sees the processes of the machine that serves the page.
apiVersion: v1
kind: Pod
metadata: {name: probe, namespace: default}
spec:
  nodeName: n1
  hostPID: true
  terminationGracePeriodSeconds: 1
  containers:
  - {name: probe, image: busybox, imagePullPolicy: IfNotPresent, command: [sleep, '1000000']}
