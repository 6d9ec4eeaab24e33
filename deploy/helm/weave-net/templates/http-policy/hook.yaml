{{- /* Removes the proxies and their rules from all pods, before weave-http goes. */}}
{{- /* `helm uninstall` runs the hooks of the newest revision, even if that has failed to turn the feature off. */}}
{{- $isOn := (.Values.httpPolicy).enabled | default false }}
{{- if or $isOn (lookup "apps/v1" "DaemonSet" "kube-system" "weave-http") }}
{{- $rule := dict "apiGroups" (list "apps") "resources" (list "daemonsets") "resourceNames" (list "weave-http") "verbs" (list "get" "patch") -}}
{{ include "weave-net.job" (dict "root" . "name" "weave-http-off" "events" (ternary "pre-delete" "pre-upgrade,pre-delete" $isOn)
     "arguments" (list "http-off") "rules" (list $rule)) }}
{{- end }}
