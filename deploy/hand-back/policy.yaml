# Removes weave_py's rules for network policy from each node as soon as Weave Net enforces the policies there. It is no
# part of Weave Net's pod, which may be replaced before that. Delete it when all its pods are ready.
apiVersion: v1
kind: ServiceAccount
metadata: {name: weave-hand-back, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: weave-hand-back}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list]}
  - {apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: [list]}
  - {apiGroups: [policy.networking.k8s.io], resources: [clusternetworkpolicies], verbs: [list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: weave-hand-back}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: weave-hand-back}
subjects: [{kind: ServiceAccount, name: weave-hand-back, namespace: kube-system}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: weave-hand-back, namespace: kube-system}
spec:
  selector: {matchLabels: {name: weave-hand-back}}
  template:
    metadata: {labels: {name: weave-hand-back}}
    spec:
      serviceAccountName: weave-hand-back
      hostNetwork: true
      priorityClassName: system-node-critical
      nodeSelector: {kubernetes.io/os: linux}
      tolerations: [{operator: Exists}]
      containers:
        - name: policy
          image: weave-py
          command: [weave-kube, hand-back-policy]
          env: [{name: HOSTNAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
          readinessProbe:
            exec: {command: [sh, -c, "! nft --terse list table inet weave_npc >/dev/null"]}
            timeoutSeconds: 10
          securityContext: {privileged: true}
          volumeMounts: [{name: xtables-lock, mountPath: /run/xtables.lock}]
      volumes: [{name: xtables-lock, hostPath: {path: /run/xtables.lock, type: FileOrCreate}}]
