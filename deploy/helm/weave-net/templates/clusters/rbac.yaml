{{- /* docs/security.md gives the reason for each rule. */}}
{{- if (.Values.clusters).name }}
{{ include "weave-net.gatewayObject" (list "v1" "ServiceAccount" "weave-gateway") }}
{{ include "weave-net.gatewayRole" (list "ClusterRole" "weave-gateway" "weave-gateway") }}
rules:
  - {apiGroups: [""], resources: [namespaces], verbs: [list, watch]}
  - {apiGroups: [""], resources: [services], verbs: [list, watch, create, patch, delete]}
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch, create, patch, delete]}
  - {apiGroups: [multicluster.x-k8s.io], resources: [serviceexports], verbs: [list, watch]}
  - {apiGroups: [multicluster.x-k8s.io], resources: [serviceimports], verbs: [list, watch, create, patch, delete]}
  - {apiGroups: [multicluster.x-k8s.io], resources: [serviceexports/status, serviceimports/status], verbs: [patch]}
  - {apiGroups: [""], resources: [nodes], verbs: [list]}
  - {apiGroups: [networking.k8s.io], resources: [servicecidrs], verbs: [list]}  # chart only
{{ include "weave-net.gatewayRole" (list "Role" "weave-gateway" "weave-gateway") }}
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: [weave-clusters], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [weave-clusters], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [weave-gateway], verbs: [get, list, watch, update]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [create]}
  {{- with .Values.clusters.tokenSecret }}
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ quote . }}], verbs: [get]}
  {{- end }}
{{ include "weave-net.gatewayRole" (list "Role" "weave-net-clusters" "weave-net") }}
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [weave-clusters], verbs: [get, list, watch]}
{{ include "weave-net.gatewayObject" (list "rbac.authorization.k8s.io/v1" "ClusterRole" "weave-clusters-view") }}
    rbac.authorization.k8s.io/aggregate-to-view: "true"
rules:
  - {apiGroups: [multicluster.x-k8s.io], resources: [serviceexports, serviceimports], verbs: [get, list, watch]}
{{- end }}
