# Refuses a ClusterNetworkPolicy that has domainNames in a Deny or Pass rule: kubectl apply -f cluster-policy-admission.yaml
# The CRD accepts such a rule, and weave-npc then fails closed: the rule denies all egress of its pods.
# Needs Kubernetes 1.30 or later. See docs/policy/egress-by-name.md.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: weave-net-domain-names
spec:
  matchConstraints:
    resourceRules:
      - apiGroups: [policy.networking.k8s.io]
        apiVersions: ["*"]
        resources: [clusternetworkpolicies]
        operations: [CREATE, UPDATE]
  validations:
    - expression: >-
        !has(object.spec.egress) || object.spec.egress.all(rule,
          rule.action == 'Accept' || !has(rule.to) || rule.to.all(peer, !has(peer.domainNames)))
      message: "domainNames work only in Accept rules: accept the names that you need, and deny the rest by networks"
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: weave-net-domain-names
spec:
  policyName: weave-net-domain-names
  validationActions: [Deny]
