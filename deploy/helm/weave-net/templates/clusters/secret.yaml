{{- /*
The Secret with the cluster's key is no object of the release, so no tool replaces or prunes it. A hook creates it, since
RBAC could not limit a gateway's right to create Secrets to one name.
*/}}
{{- if (.Values.clusters).name }}
{{- $rules := list (dict "apiGroups" (list "") "resources" (list "secrets") "verbs" (list "create")) }}
{{ include "weave-net.job" (dict "root" . "name" "weave-net-clusters-secret" "events" "pre-install,pre-upgrade,pre-rollback"
     "arguments" (list "gateway" "create-secret") "rules" $rules) }}
{{- end }}
