# For a Prometheus in the cluster, with the ServiceAccount of access.yaml. The jobs have the names that kube-prometheus gives them.
global:
  scrape_interval: 30s

scrape_configs:
# Each voter: its API, its store, and the scheduler.
- job_name: apiserver
  scheme: https
  tls_config: &tls
    ca_file: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt
  authorization: &token
    credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token
  kubernetes_sd_configs: [{role: endpointslice, namespaces: {names: [default]}}]
  relabel_configs:
  - {action: keep, source_labels: [__meta_kubernetes_endpointslice_name], regex: kubernetes}

# Each node, by way of any voter: what runs on it.
- job_name: kubelet
  scheme: https
  tls_config: *tls
  authorization: *token
  kubernetes_sd_configs: [{role: node}]
  relabel_configs:
  - {target_label: __address__, replacement: "kubernetes.default.svc:443"}
  - {target_label: __metrics_path__, source_labels: [__meta_kubernetes_node_name], replacement: /api/v1/nodes/$1/proxy/metrics}
  - {target_label: node, source_labels: [__meta_kubernetes_node_name]}
  - {target_label: metrics_path, replacement: /metrics}

# What its pods and containers use.
- job_name: cadvisor
  scheme: https
  tls_config: *tls
  authorization: *token
  kubernetes_sd_configs: [{role: node}]
  relabel_configs:
  - {target_label: __address__, replacement: "kubernetes.default.svc:443"}
  - {target_label: __metrics_path__, source_labels: [__meta_kubernetes_node_name], replacement: /api/v1/nodes/$1/proxy/metrics/cadvisor}
  - {target_label: node, source_labels: [__meta_kubernetes_node_name]}
  - {target_label: job, replacement: kubelet}
  - {target_label: metrics_path, replacement: /metrics/cadvisor}

# Its machine.
- job_name: node-exporter
  scheme: https
  tls_config: *tls
  authorization: *token
  kubernetes_sd_configs: [{role: node}]
  relabel_configs:
  - {target_label: __address__, replacement: "kubernetes.default.svc:443"}
  - {target_label: __metrics_path__, source_labels: [__meta_kubernetes_node_name], replacement: /api/v1/nodes/$1/proxy/metrics/node}
  - {target_label: node, source_labels: [__meta_kubernetes_node_name]}

# Its name server.
- job_name: coredns
  scheme: https
  tls_config: *tls
  authorization: *token
  kubernetes_sd_configs: [{role: node}]
  relabel_configs:
  - {target_label: __address__, replacement: "kubernetes.default.svc:443"}
  - {target_label: __metrics_path__, source_labels: [__meta_kubernetes_node_name], replacement: /api/v1/nodes/$1/proxy/metrics/dns}
  - {target_label: node, source_labels: [__meta_kubernetes_node_name]}
