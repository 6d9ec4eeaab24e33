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
