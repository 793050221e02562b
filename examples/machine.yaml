# Machine config for a cluster that deploys an application at bootstrap. All three machines boot with this file.
# To create your own, run this command and add `manifests` to the generated config:
#
#   podium cluster new --name shop --expect 3
#
# The token and the key below are examples: never use them.
apiVersion: podium.dev/v1
kind: MachineConfig
cluster:
  name: shop
  token: AAECAwQFBgcICQoLDA0ODw
  adminKey: MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEAAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8gISIjJCUmJygpKissLS4vMDEyMzQ1Njc4OTo7PD0+Pw==
  expect: 3
  # Applied once, at bootstrap. The value is a string, so kubectl manifests can be pasted in.
  manifests: |
    apiVersion: v1
    kind: Service
    metadata:
      name: web
    spec:
      selector: {app: web}
      ports: [{port: 80}]
    ---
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
          containers:
            - name: web
              image: busybox
              command: [httpd, -f, -h, /etc]
              ports: [{containerPort: 80}]
