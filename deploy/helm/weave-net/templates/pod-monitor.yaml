{{- if .Values.monitoring.podMonitor -}}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: weave-net
  namespace: kube-system
  labels:
    {{- include "weave-net.monitoringLabels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {name: weave-net}
  # Targets are selected by container, because pods whose updates overlap cannot declare ports.
  podMetricsEndpoints:
    {{- range $container, $port := dict "weave" 6782 "weave-npc" 6781 }}
    {{- if ternary (not (include "weave-net.standalone" $)) $.Values.networkPolicy.enabled (eq $container "weave") }}
    - relabelings:
        - {action: keep, sourceLabels: [__meta_kubernetes_pod_container_name], regex: {{ $container }}}
        - {sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: instance}
        - {sourceLabels: [__meta_kubernetes_pod_ip], targetLabel: __address__, regex: "([^:]+)", replacement: "$1:{{ $port }}"}
        - {sourceLabels: [__meta_kubernetes_pod_ip], targetLabel: __address__, regex: "(.*:.*)", replacement: "[$1]:{{ $port }}"}
    {{- end }}
    {{- end }}
{{- end }}
