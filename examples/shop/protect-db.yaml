# Keeps other namespaces away from the shop's database, whatever its owner allows. See docs/policy/tutorial.md.
apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata: {name: protect-db}
spec:
  tier: Admin
  priority: 10
  subject:
    pods:
      namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: shop}}
      podSelector: {matchLabels: {app: db}}
  ingress:
    - name: leave-to-the-owner
      action: Pass
      from: [{namespaces: {matchLabels: {kubernetes.io/metadata.name: shop}}}]
    - name: other-namespaces
      action: Deny
      from: [{namespaces: {}}]
