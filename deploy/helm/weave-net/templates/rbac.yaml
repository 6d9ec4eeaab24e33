{{- $router := not (include "weave-net.standalone" .) -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "weave-net.metadata" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: weave-net
  labels:
    name: weave-net
    {{- include "weave-net.labels" . | nindent 4 }}
rules:
  # Nodes are the peers. Network policies select pods and namespaces.
  - apiGroups: [""]
    resources: [pods, namespaces, nodes]
    verbs: [get, list, watch]
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [get, list, watch]
  - apiGroups: [policy.networking.k8s.io]
    resources: [clusternetworkpolicies]
    verbs: [get, list, watch]
  {{- if $router }}
  # The pod range must not overlap a Service range.
  - apiGroups: [networking.k8s.io]
    resources: [servicecidrs]
    verbs: [list]
  {{- end }}
  # To warn of policies that nobody enforces.
  - apiGroups: [policy.networking.k8s.io]
    resources: [adminnetworkpolicies, baselineadminnetworkpolicies]
    verbs: [list, watch]
  - apiGroups: [crd.projectcalico.org]
    resources: [networkpolicies, globalnetworkpolicies]
    verbs: [list, watch]
  - apiGroups: [cilium.io]
    resources: [ciliumnetworkpolicies, ciliumclusterwidenetworkpolicies]
    verbs: [list, watch]
  # Learned policies select pods as their controllers do. The routers' DaemonSet selects the mesh's members.
  - apiGroups: [apps]
    resources: [deployments, statefulsets, daemonsets]
    verbs: [list]
  # `weave npc explain` must not take a Service's address for one outside the cluster.
  - apiGroups: [""]
    resources: [services]
    verbs: [list]
  # `weave npc try` and `learn` find the pods behind a node port that has no selector.
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list]
  # To set the condition NetworkUnavailable of this node.
  - apiGroups: [""]
    resources: [nodes/status]
    verbs: [patch]
  # Events of nodes and pods.
  - apiGroups: [""]
    resources: [events]
    verbs: [create, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: weave-net
  labels:
    name: weave-net
    {{- include "weave-net.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: weave-net
subjects:
  - kind: ServiceAccount
    name: weave-net
    namespace: kube-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "weave-net.metadata" . | nindent 2 }}
rules:
  {{- if $router }}
  # The ConfigMap lists the peers, and records which peer reclaims the addresses of a deleted node.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [weave-net]
    verbs: [get, update]
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [create]
  {{- end }}
  {{- if or $router .Values.networkPolicy.hosts }}
  # The cluster's podSubnet, serviceSubnet and controlPlaneEndpoint.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [kubeadm-config]
    verbs: [get]
  {{- end }}
  # Egress rules with domain names trust the responses of these Services.
  - apiGroups: [""]
    resources: [services]
    resourceNames: [kube-dns, weave-dns]
    verbs: [get]
  {{- if $router }}
  # A changed Secret rotates the password.
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [weave-passwd]
    verbs: [get, list, watch]
  # The first router generates the password. The right to create Secrets would yield tokens of other accounts.
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [weave-mesh]
    verbs: [get, list, watch, update]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "weave-net.metadata" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: weave-net
subjects:
  - kind: ServiceAccount
    name: weave-net
    namespace: kube-system
