apiVersion: v1
kind: Pod
metadata:
  name: {{ .Release.Name }}-answers
  annotations: {helm.sh/hook: test, helm.sh/hook-delete-policy: before-hook-creation}
spec:
  restartPolicy: Never
  containers:
  - name: client
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [sh, -c, 'wget -q -O - http://{{ .Release.Name }}/ 2>&1 | grep -q 404']
