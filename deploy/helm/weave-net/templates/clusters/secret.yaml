{{- /* The gateway stores the cluster's key here, so that no release's history has it. */}}
{{- if (.Values.clusters).name }}
{{ include "weave-net.gatewayObject" (list "v1" "Secret" "weave-clusters") }}
{{- end }}
