{{- /* The rules outlast the pods, so every node removes them before the DaemonSet is deleted. */}}
{{- if include "weave-net.standalone" . }}
{{- $rules := list
      (dict "apiGroups" (list "apps") "resources" (list "daemonsets") "resourceNames" (list "weave-net") "verbs" (list "get" "patch"))
      (dict "apiGroups" (list "") "resources" (list "pods") "verbs" (list "list")) }}
{{- include "weave-net.job" (dict "root" . "name" "weave-net-uninstall" "events" "pre-delete"
      "arguments" (list "standalone" "uninstall") "rules" $rules) }}
{{- end }}
