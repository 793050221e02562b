# Expands the default podCIDR, 10.244.0.0/16, to 16,384 node subnets. See docs/network/networking.md.
apiVersion: podium.dev/v1
kind: PodNetwork
metadata:
  name: cluster
spec:
  cidr: 10.192.0.0/10
