{{/* Labels of pods and objects. `name` is not among them: it selects the routers' pods, and must not select a Job's. */}}
{{- define "weave-net.commonLabels" -}}
app.kubernetes.io/name: weave-net
app.kubernetes.io/component: network
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{- define "weave-net.podLabels" -}}
{{ include "weave-net.commonLabels" . }}
{{- with .Values.podLabels }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* Labels of every object. Pods lack the additional ones, so that neither adoption nor a chart's version restarts them. */}}
{{- define "weave-net.labels" -}}
{{ include "weave-net.commonLabels" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
app.kubernetes.io/version: {{ quote .Chart.AppVersion }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" | trunc 63 | trimAll "-_." }}
{{- end }}

{{/* The metadata of a namespaced object. */}}
{{- define "weave-net.metadata" -}}
name: weave-net
namespace: kube-system
labels:
  name: weave-net
  {{- include "weave-net.labels" . | nindent 2 }}
{{- end }}

{{- define "weave-net.monitoringLabels" -}}
{{ toYaml (merge (dict) (.Values.monitoring.labels | default dict) (include "weave-net.metadata" . | fromYaml).labels) }}
{{- end }}

{{- define "weave-net.image" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}

{{/* A mode as text. YAML reads on and off without quotes as booleans. */}}
{{- define "weave-net.mode" -}}
{{ if kindIs "bool" . }}{{ ternary "on" "off" . }}{{ else }}{{ . }}{{ end }}
{{- end }}

{{/* What the routers' pods and the Jobs' pods share: both must start on a node that has no pod network yet. */}}
{{- define "weave-net.placement" -}}
hostNetwork: true
{{- /* The reused values of an earlier release lack this key. */}}
priorityClassName: {{ hasKey .Values "priorityClassName" | ternary .Values.priorityClassName "system-node-critical" | toYaml }}
{{- with .Values.nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- end }}

{{/*
The end of a container's `env`: the entries of the map `set` that are not empty, and the list `extra`.
A variable at its default is left out, so that applying the manifest again keeps what `kubectl set env` has set.
*/}}
{{- define "weave-net.variables" -}}
{{- range $name, $value := .set }}
{{- if $value }}
            - {name: {{ $name }}, value: {{ toString $value | toJson }}}
{{- end }}
{{- end }}
{{- range .extra }}
{{- if get $.set .name }}
{{- fail (printf "%s.extraEnv: %s is already set by another value; remove one of the two" $.field .name) }}
{{- end }}
            - {{ toJson . }}
{{- end }}
{{- end }}

{{/* The flags of weave-npc that the values under networkPolicy give, as JSON. */}}
{{- define "weave-net.policyFlags" -}}
{{- $policy := . }}
{{- $flags := list }}
{{- if not (dig "flows" true $policy) }}
{{- $flags = append $flags "--flows=false" }}
{{- end }}
{{- with $policy.jsonDenialsPerSecond }}
{{- $flags = append $flags (print "--json-denials=" (int64 .)) }}
{{- end }}
{{- if $policy.ipBlocksMatchBridges }}
{{- $flags = append $flags "--ipblocks-match-bridges" }}
{{- end }}
{{- if $policy.hosts }}
{{- $flags = append $flags "--hosts" }}
{{- range $clients, $ports := $policy.hostsKeepOpen }}
{{- $flags = append $flags (printf "--open-to-%s=%s" $clients (join "," $ports)) }}
{{- end }}
{{- end }}
{{- with $policy.dnsServers }}
{{- $flags = append $flags (print "--dns-servers=" (join "," .)) }}
{{- end }}
{{- $minTtl := int64 (dig "dnsMinTtl" 300 $policy) }}
{{- if ne $minTtl 300 }}
{{- $flags = append $flags (print "--dns-min-ttl=" $minTtl) }}
{{- end }}
{{- toJson $flags }}
{{- end }}

{{/* The cluster's DaemonSet as JSON. It is empty before the installation, and without a cluster (`helm template`). */}}
{{- define "weave-net.running" -}}
{{ lookup "apps/v1" "DaemonSet" "kube-system" "weave-net" | toJson }}
{{- end }}

{{/*
Not empty if a node is at its limit of pods and lacks the label that says so, since its router is 0.4.0. A second pod
would evict a workload there. All pods are listed only while such routers may run.
*/}}
{{- define "weave-net.hasUnlabelledFullNode" -}}
{{- with include "weave-net.running" . | fromJson }}
{{- $isUpdating := lt (dig "status" "updatedNumberScheduled" 0 . | int) (dig "status" "desiredNumberScheduled" 0 . | int) }}
{{- if or $isUpdating (not (contains "WEAVE_STARTED_FILE" (toJson .spec))) }}
{{- $counts := dict }}
{{- range (lookup "v1" "Pod" "" "").items }}
{{- if and .spec.nodeName (not (has .status.phase (list "Succeeded" "Failed"))) }}
{{- $_ := set $counts .spec.nodeName (add1 (get $counts .spec.nodeName)) }}
{{- end }}
{{- end }}
{{- range (lookup "v1" "Node" "" "").items }}
{{- $limit := dig "status" "allocatable" "pods" 0 . | int }}
{{- if and $limit (ge (get $counts .metadata.name | int) $limit) (not (dig "metadata" "labels" "weave.works/full" "" .)) }}true{{ end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/*
Not empty if this release owns an object. Arguments: the root, and the result of `lookup`.
A kept CRD stays in the manifest while its feature is off: Helm 3 cannot roll back over an object that has left it.
*/}}
{{- define "weave-net.owns" -}}
{{- $release := (first .).Release }}
{{- $annotations := dig "metadata" "annotations" (dict) (last .) }}
{{- if and (eq (get $annotations "meta.helm.sh/release-name") $release.Name)
      (eq (get $annotations "meta.helm.sh/release-namespace") $release.Namespace)
      (eq (dig "metadata" "labels" "app.kubernetes.io/managed-by" "" (last .)) $release.Service) }}true{{ end }}
{{- end }}

{{/* The range of the mesh's ring. It is empty in the same cases, but outlasts `helm uninstall`. */}}
{{- define "weave-net.recordedRange" -}}
{{ dig "metadata" "annotations" "weave-py/range" "" (lookup "v1" "ConfigMap" "kube-system" "weave-net") }}
{{- end }}

{{/* What identifies the chart's block in a Corefile, as JSON. Empty if there is none. */}}
{{- define "weave-net.corednsBlock" -}}
{{ if .Values.dns.enabled }}{{ pick .Values.dns "domain" "configMap" | toJson }}{{ end }}
{{- end }}
{{- define "weave-net.clustersetBlock" -}}
{{ if (.Values.clusters).name }}{{ dict "domain" "clusterset.local" "configMap" .Values.dns.configMap | toJson }}{{ end }}
{{- end }}
