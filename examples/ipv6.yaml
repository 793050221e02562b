# Gives a cluster IPv6 beside IPv4, while it runs: docs/networks.md. Choose ranges that nothing else on your network has.
apiVersion: networking.k8s.io/v1
kind: ServiceCIDR
metadata:
  name: ipv6
  annotations:
    podium.dev/pod-cidr: fd00:10:244::/64
spec:
  cidrs: ["fd00:10:96::/112"]
