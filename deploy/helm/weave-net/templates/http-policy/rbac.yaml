{{- if (.Values.httpPolicy).enabled -}}
# The usual roles get the same rights as for NetworkPolicies.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: weave-http-view
  labels:
    rbac.authorization.k8s.io/aggregate-to-view: "true"
    {{- include "weave-net.labels" . | nindent 4 }}
rules:
  - {apiGroups: [weave.works], resources: [httppolicies], verbs: [get, list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: weave-http-edit
  labels:
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    {{- include "weave-net.labels" . | nindent 4 }}
rules:
  - {apiGroups: [weave.works], resources: [httppolicies], verbs: [create, update, patch, delete, deletecollection]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: weave-http-view
  labels:
    {{- include "weave-net.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: weave-http-view}
subjects:
  - {kind: ServiceAccount, name: weave-net, namespace: kube-system}
{{- end }}
