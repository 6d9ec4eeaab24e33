# Lets only the pods of this cluster connect to web. See docs/clusters/tutorial.md.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: allow-local, namespace: shop}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress:
    - from: [{namespaceSelector: {}}]
