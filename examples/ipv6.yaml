# Enables IPv4/IPv6 dual-stack on a running cluster. Choose ranges unused on your network. See docs/network/networking.md.
apiVersion: networking.k8s.io/v1
kind: ServiceCIDR
metadata:
  name: ipv6
  annotations:
    podium.dev/pod-cidr: fd00:10:244::/64
spec:
  cidrs: ["fd00:10:96::/112"]
