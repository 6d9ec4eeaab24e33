# Pods outside kube-system may use DNS, and otherwise only what NetworkPolicies allow (docs/policy/cluster-policy.md).
apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata: {name: default-deny}
spec:
  tier: Baseline
  priority: 1000
  subject:
    namespaces:
      matchExpressions: [{key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system]}]
  ingress:
    - action: Deny
      from: [{namespaces: {}}]
  egress:
    - action: Accept
      to:
        - pods: {namespaceSelector: {}, podSelector: {matchLabels: {k8s-app: kube-dns}}}
        # NodeLocal DNS. Add the ClusterIP of kube-dns if the cache listens there too.
        - networks: [169.254.20.10/32]
      protocols: [{udp: {destinationPort: {number: 53}}}, {tcp: {destinationPort: {number: 53}}}]
    - action: Deny
      to: [{networks: [0.0.0.0/0, "::/0"]}]
