# Room for 16,384 nodes in a cluster whose config has the usual podCIDR, 10.244.0.0/16. See docs/networks.md.
apiVersion: podium.dev/v1
kind: PodNetwork
metadata:
  name: cluster
spec:
  cidr: 10.192.0.0/10
