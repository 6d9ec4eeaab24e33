{{/*
A hook that runs `weave-kube ARGUMENTS` once, with an account of its own that exists only while it runs.
Arguments: a map with root, name, events, arguments and rules.

Helm and Argo CD tell the chart which kinds the cluster has; a plain `helm template` does not. Its output is for
`kubectl apply`, which runs all Jobs at once and deletes none. So it has only the Jobs of an installation. They expire,
and their names change with the values, since a Job is immutable.
*/}}
{{- define "weave-net.job" -}}
{{- $runsHooks := .root.Capabilities.APIVersions.Has "batch/v1/Job" }}
{{- if or $runsHooks (contains "-install" .events) -}}
apiVersion: v1
kind: ServiceAccount
{{ include "weave-net.hookMetadata" (list . 0) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
{{ include "weave-net.hookMetadata" (list . 0) }}
rules:
  {{- toYaml .rules | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
{{ include "weave-net.hookMetadata" (list . 1) }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ .name }}}
subjects:
  - {kind: ServiceAccount, name: {{ .name }}, namespace: kube-system}
---
apiVersion: batch/v1
kind: Job
{{- $digest := list .root.Chart.Version .root.Release.Name .root.Values | toJson | sha256sum | trunc 8 }}
{{ include "weave-net.hookMetadata" (list (ternary . (dict "root" .root "events" .events "name" (print .name "-" $digest)) $runsHooks) 2) }}
spec:
  {{- if not $runsHooks }}
  ttlSecondsAfterFinished: 300
  {{- end }}
  # The command repeats what can succeed later, so its own errors are final.
  backoffLimit: 0
  template:
    metadata:
      labels:
        {{- include "weave-net.podLabels" .root | nindent 8 }}
    spec:
      serviceAccountName: {{ .name }}
      restartPolicy: Never
      {{- include "weave-net.placement" .root | nindent 6 }}
      {{- with (.root.Values.affinity).nodeAffinity }}
      affinity: {nodeAffinity: {{ toJson . }}}
      {{- end }}
      # Any node but an unreachable one, where the pod would never start.
      tolerations:
        - {effect: NoSchedule, operator: Exists}
        - {key: node.kubernetes.io/not-ready, effect: NoExecute, operator: Exists}
        # This matches no taint. Without it, the API server adds a toleration that does.
        - {key: node.kubernetes.io/unreachable, effect: NoExecute, value: never}
        {{- range .root.Values.tolerations }}
        {{- if and .key (ne .key "node.kubernetes.io/unreachable") }}
        - {{ toJson . }}
        {{- end }}
        {{- end }}
      # CoreDNS does not run before the pod network does.
      dnsPolicy: Default
      securityContext:
        runAsNonRoot: true
        runAsUser: 65534
        runAsGroup: 65534
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: weave-kube
          {{- include "weave-net.image" .root | nindent 10 }}
          args: {{ toJson .arguments }}
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            {{- .root.Values.init.resources | default dict | toYaml | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
{{- end }}
{{- end }}

{{/* Arguments: the map of weave-net.job, and the object's place in the order of creation. */}}
{{- define "weave-net.hookMetadata" -}}
metadata:
  name: {{ (first .).name }}
  namespace: kube-system
  labels:
    name: weave-net
    {{- include "weave-net.labels" (first .).root | nindent 4 }}
  annotations:
    helm.sh/hook: {{ (first .).events }}
    helm.sh/hook-weight: {{ last . | quote }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
{{- end }}

{{/* A hook that runs `weave-kube coredns VERB`. Arguments: a map with root, name, events, verb and block. */}}
{{- define "weave-net.corednsJob" -}}
{{- $block := fromJson .block }}
{{- $add := eq .verb "add" }}
{{- $core := dict "apiGroups" (list "") }}
{{- $services := merge (dict "resources" (list "services")) $core }}
{{- $configMaps := merge (dict "resources" (list "configmaps")) $core }}
{{- $service := ternary "weave-clusterset-dns" "weave-dns" (eq $block.domain "clusterset.local") }}
{{- $rules := list (merge (dict "resourceNames" (list $service) "verbs" (ternary (list "get") (list "get" "delete") $add)) $services) }}
{{- if and $add (eq $service "weave-dns") }}
{{- $rules = append $rules (merge (dict "verbs" (list "create")) $services) }}
{{- end }}
{{- with $block.configMap }}
{{- /* k3s and AKS overwrite the Corefile, and import coredns-custom into it. */}}
{{- $rules = append $rules (merge (dict "resourceNames" (list . "coredns-custom") "verbs" (list "get" "update")) $configMaps) }}
{{- $custom := ternary (dict "verbs" (list "create")) (dict "resourceNames" (list "coredns-custom") "verbs" (list "delete")) $add }}
{{- $rules = append $rules (merge $custom $configMaps) }}
{{- end }}
{{- $arguments := list "coredns" .verb (print "--domain=" $block.domain) (print "--configmap=" $block.configMap) }}
{{- include "weave-net.job" (dict "root" .root "name" .name "events" .events "rules" $rules "arguments" $arguments) }}
{{- end }}
