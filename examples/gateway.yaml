# Routes web.example.org on port 80 to the Service in web.yaml, and redirects /old to /. See docs/network/gateway.md.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  name: web
spec:
  gatewayClassName: podium
  listeners:
    - {name: http, port: 80, protocol: HTTP, hostname: web.example.org}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: web
spec:
  parentRefs:
    - name: web
  rules:
    - backendRefs:
        - {name: web, port: 80}
    - matches:
        - path: {value: /old}
      filters:
        - type: RequestRedirect
          requestRedirect:
            statusCode: 301
            path: {type: ReplacePrefixMatch, replacePrefixMatch: /}
