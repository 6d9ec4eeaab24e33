{{- if not (include "weave-net.standalone" .) -}}
# The routers write the mesh's password into this Secret. A password from a template would be in the release's history,
# and would change with every rendering. To choose one yourself, create the Secret weave-passwd.
apiVersion: v1
kind: Secret
metadata:
  name: weave-mesh
  namespace: kube-system
  labels:
    name: weave-net
    {{- include "weave-net.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
type: Opaque
{{- end }}
