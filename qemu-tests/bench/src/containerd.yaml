apiVersion: v1
kind: ConfigMap
metadata: {name: containerd}
data:
  config.toml: |
    version = 2
    [plugins."io.containerd.grpc.v1.cri"]
    sandbox_image = "127.0.0.1:5001/bench/small:latest"
    # A native machine may have no cgroup controllers.
    disable_cgroup = true
    disable_apparmor = true
    restrict_oom_score_adj = true
    cni = {bin_dir = "/usr/lib/cni", conf_dir = "/etc/containerd"}
  pods.conf: |
    {"cniVersion": "0.4.0", "name": "pods", "type": "ptp", "ipam": {"type": "host-local", "subnet": "10.88.0.0/16"}}
---
apiVersion: v1
kind: Pod
metadata: {name: containerd}
spec:
  hostNetwork: true
  volumes:
  - {name: config, configMap: {name: containerd}}
  - {name: data, emptyDir: {}}
  - {name: run, hostPath: {path: /run/peer, type: DirectoryOrCreate}}
  containers:
  - name: containerd
    image: bench/containerd
    command: [containerd, --log-level=warn]
    securityContext: {privileged: true}
    startupProbe: {exec: {command: [test, -S, /run/containerd/containerd.sock]}, periodSeconds: 1, failureThreshold: 60}
    volumeMounts:
    - {name: config, mountPath: /etc/containerd}
    - {name: data, mountPath: /var/lib/containerd}
    - {name: run, mountPath: /run/containerd}
