{{- if .Values.monitoring.dashboard -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: weave-net-dashboard
  namespace: kube-system
  labels:
    {{- toYaml (merge (include "weave-net.monitoringLabels" . | fromYaml) (dict "grafana_dashboard" "1")) | nindent 4 }}
data:
  weave-net.json: {{ .Files.Get "files/dashboard.json" | toJson }}
{{- end }}
