# Lets the pods of the cluster east connect to web, by east's alias range. See docs/clusters/tutorial.md.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: allow-east, namespace: shop}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress:
    - from: [{ipBlock: {cidr: 248.16.0.0/12}}]
      ports: [{port: 80}]
