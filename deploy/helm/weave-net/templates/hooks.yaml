{{- /*
The password is generated in the cluster. One from a template would be in the release's history, and would change with
every `helm template`, which GitOps tools run without access to the cluster.
*/}}
{{- if and .Values.encryption.enabled (not (lookup "v1" "Secret" "kube-system" "weave-passwd")) }}
{{- $rules := list (dict "apiGroups" (list "") "resources" (list "secrets") "verbs" (list "create")) }}
---
{{ include "weave-net.job" (dict "root" . "name" "weave-net-secret" "events" "pre-install,pre-upgrade"
     "arguments" (list "secret" "create") "rules" $rules) }}
{{- end }}

{{- range $name, $kind := dict "dns" "coredns" "clusterset" "clusterset" }}
{{- $block := include (printf "weave-net.%sBlock" $kind) $ }}
{{- if $block }}
---
{{ include "weave-net.corednsJob" (dict "root" $ "name" (printf "weave-net-%s-add" $name)
     "events" "post-install,post-upgrade,post-rollback" "verb" "add" "block" $block) }}
---
{{ include "weave-net.corednsJob" (dict "root" $ "name" (printf "weave-net-%s-remove" $name)
     "events" "pre-delete" "verb" "remove" "block" $block) }}
{{- end }}

{{- /* An upgrade removes only a block that the chart added, not one of the administrator. */}}
{{- $previous := dig "metadata" "annotations" (printf "weave.works/%s-block" $kind) "" (include "weave-net.running" $ | fromJson) }}
{{- if and $previous (ne $previous $block) }}
---
{{ include "weave-net.corednsJob" (dict "root" $ "name" (printf "weave-net-%s-remove-previous" $name)
     "events" "pre-upgrade" "verb" "remove" "block" $previous) }}
{{- end }}
{{- end }}
