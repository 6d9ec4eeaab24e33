{{- /* Kubernetes gives ports with one number the same node port, which the mesh needs. */}}
{{- if and (.Values.clusters).name ((.Values.clusters).service).type }}
{{- $service := .Values.clusters.service }}
{{- $isNodePort := eq $service.type "NodePort" }}
{{ include "weave-net.gatewayObject" (list "v1" "Service" "weave-gateway") }}
  annotations: {{ $service.annotations | default dict | toJson }}  # chart only
spec:
  type: {{ $service.type }}
  ipFamilyPolicy: PreferDualStack
  externalTrafficPolicy: {{ $service.externalTrafficPolicy | default "Cluster" }}
  ports:
    {{- range list "TCP" "UDP" }}
    - name: mesh-{{ lower . }}
      protocol: {{ . }}
      targetPort: 7783
      port: {{ ternary 0 $service.port $isNodePort | default 7783 }}
      {{- if and $isNodePort $service.port }}
      nodePort: {{ $service.port }}
      {{- end }}
    {{- end }}
{{- end }}
