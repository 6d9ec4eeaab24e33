{{/*
The gateways between clusters. script/generate also renders these templates into weave_py/kubernetes/plugin/gateway_objects.json,
without the lines that end with `# chart only`.

`helm upgrade --reuse-values` from 0.2.0 lacks the defaults of `clusters`, so any of its values may be missing.
*/}}

{{/* Begins an object. Arguments: apiVersion, kind and name. Further lines may continue its labels. */}}
{{- define "weave-net.gatewayObject" -}}
---
apiVersion: {{ index . 0 }}
kind: {{ index . 1 }}
metadata:
  name: {{ index . 2 }}
  {{- if not (regexMatch "^(Cluster|Custom)" (index . 1)) }}
  namespace: kube-system
  {{- end }}
  {{- if eq (index . 1) "CustomResourceDefinition" }}
  annotations: {helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: Prune=false, kustomize.toolkit.fluxcd.io/prune: disabled}  # chart only
  {{- end }}
  labels:
    app.kubernetes.io/part-of: weave-clusters
{{- end }}

{{/* A binding, and the beginning of its role. Arguments: the role's kind and name, and the account. */}}
{{- define "weave-net.gatewayRole" -}}
{{ include "weave-net.gatewayObject" (list "rbac.authorization.k8s.io/v1" (print (index . 0) "Binding") (index . 1)) }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ index . 0 }}, name: {{ index . 1 }}}
subjects: [{kind: ServiceAccount, name: {{ last . }}, namespace: kube-system}]
{{ include "weave-net.gatewayObject" (list "rbac.authorization.k8s.io/v1" (index . 0) (index . 1)) }}
{{- end }}
