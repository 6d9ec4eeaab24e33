{{/* Fails unless `value` matches `pattern`. Arguments: field, value, pattern, remedy. */}}
{{- define "weave-net.expect" -}}
{{- if not (regexMatch (printf "^(%s)$" (index . 2)) (toString (index . 1))) }}
{{- fail (printf "%s: %q is not valid; %s" (index . 0) (toString (index . 1)) (index . 3)) }}
{{- end }}
{{- end }}

{{/* The address of an IPv4 network, in binary digits. */}}
{{- define "weave-net.bits" -}}
{{ range splitList "." (first (splitList "/" .)) }}{{ printf "%08b" (atoi .) }}{{ end }}
{{- end }}

{{/*
Refuses values that would be ignored or do harm without an error. The schema checks names and types, and the programs
check their own settings: a rollout stops at the first nodes that refuse one.
*/}}
{{- define "weave-net.validateValues" -}}
{{- with .Values }}

{{- if eq (toString .enabled) "false" }}
{{- fail "enabled: false needs a parent chart; add `condition: weave-net.enabled` to its dependency" }}
{{- end }}
{{- range keys (.podLabels | default dict) }}
{{- if regexMatch `^(name|weave\.works/.*|app\.kubernetes\.io/(name|component|instance))$` . }}
{{- fail (printf "podLabels: %s is set by the chart; remove it" .) }}
{{- end }}
{{- end }}

{{- with .clusters }}
{{- if regexMatch `^weave\d+-.{40}` (.tokenSecret | default "") }}
{{- fail "clusters.tokenSecret: this is a token; put it into a Secret, and give that Secret's name" }}
{{- end }}
{{- if or .name .tokenSecret (.service).type }}
{{- include "weave-net.expect" (list "clusters.name" (.name | default "") `[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?` "give a DNS label such as west") }}
{{- end }}
{{- end }}

{{- include "weave-net.expect" (list "image.repository" .image.repository `([\w.:\[\]-]+/)*[a-z0-9._-]+`
      "give a name such as REGISTRY/weave-py, and its tag in image.tag") }}
{{- include "weave-net.expect" (list "image.tag" .image.tag `|\w[\w.-]*(@\w+:[[:xdigit:]]+)?`
      "give a tag such as 1.2.3 or 1.2.3@sha256:DIGEST") }}
{{- if and (eq (join "," .ipam.families) "IPv4") (or .ipam.range6 (eq .ipam.range "cluster")) }}
{{- fail "ipam.families: IPv4 alone excludes ipam.range6 and ipam.range=cluster; remove one of the values" }}
{{- end }}
{{- if and .ipam.range6 (int .mtu) (lt (int .mtu) 1280) }}
{{- fail (printf "mtu: %v is too small for IPv6; give at least 1280, or remove ipam.range6" .mtu) }}
{{- end }}
{{- /* The router clears host bits, so a mistyped prefix would exempt far more than intended. */}}
{{- range $name, $networks := set (pick . "noMasqueradeTo" "routeFrom" "routeTo") "routes.accept" (.routes).accept }}
{{- range $networks }}
{{- if regexMatch `^(\d+\.){3}\d+/([12]?\d|3[0-2])$` . }}
{{- if contains "1" (substr (atoi (base .)) 32 (include "weave-net.bits" .)) }}
{{- fail (printf "%s: %q is not a network; set the bits after its prefix to zero" $name .) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- if .networkPolicy.hosts }}
{{- if not .networkPolicy.enabled }}
{{- fail "networkPolicy.hosts: nothing would guard the nodes; set networkPolicy.enabled=true" }}
{{- end }}
{{- with regexFind `\d+` (regexFind `--port[= ]\d+` (print .router.extraArgs .router.extraEnv)) }}
{{- $ports := list . (print . "/udp") (print (add1 .) "/udp") }}
{{- range $ports }}
{{- if not (has . (toStrings (dig "hostsKeepOpen" "everybody" list $.Values.networkPolicy))) }}
{{- fail (printf "networkPolicy.hostsKeepOpen.everybody: a policy could close the mesh's ports; add %s" (join ", " $ports)) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- if and .bgp.peers (not .bgp.enabled) }}
{{- fail "bgp.peers: there would be no routes to announce; set bgp.enabled=true, or remove the peers" }}
{{- end }}

{{- range $namespace, $addresses := .ipam.reservedAddresses }}
{{- range $addresses }}
{{- $range := $.Values.ipam.range | default (include "weave-net.recordedRange" $) | default "10.32.0.0/12" }}
{{- if and (contains "." .) (ne $range "cluster")
      (not (hasPrefix (trunc (atoi (base $range)) (include "weave-net.bits" $range)) (include "weave-net.bits" .))) }}
{{- fail (printf "ipam.reservedAddresses.%s: %q is outside ipam.range; choose from %s, or set ipam.range" $namespace . $range) }}
{{- end }}
{{- end }}
{{- end }}

{{- if regexMatch `^(local|cluster\.local|(.*\.)?(svc|pod)\.cluster\.local)\.?$` .dns.domain }}
{{- fail (printf "dns.domain: %q would hide the cluster's names; give a domain such as weave.local" .dns.domain) }}
{{- end }}
{{- if and (eq .updates.strategy "OnDelete") (or .updates.overlap (ne (toString .updates.nodesAtOnce) "1")) }}
{{- fail "updates.strategy: OnDelete excludes updates.overlap and updates.nodesAtOnce; choose RollingUpdate, or remove them" }}
{{- end }}

{{- range $field := list "router" "networkPolicy" "init" }}
{{- /* Variables that other parts of the chart depend on. */}}
{{- $values := dict "IPALLOC_RANGE" "ipam.range" "IPALLOC_RANGE6" "ipam.range6" "EXPECT_NPC" "networkPolicy.enabled"
      "WEAVE_ENCRYPTION" "encryption.enabled" "WEAVE_PASSWORD" "the Secret weave-passwd" "WEAVE_PASSWORD_SECRET" "the Secret weave-passwd"
      "EXTRA_ARGS" "extraArgs" "NODE_ROOT" "cni.detectDirectories" "WEAVE_FLOW_CACHE" "flowCache" }}
{{- range (get $.Values $field).extraEnv }}
{{- if hasKey $values .name }}
{{- fail (printf "%s.extraEnv: %s cannot be set here; use %s" $field .name (get $values .name)) }}
{{- else if has .name (list "HOSTNAME" "HOST_ROOT" "INIT_CONTAINER") }}
{{- fail (printf "%s.extraEnv: %s is set by the chart; remove it" $field .name) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* The router's variables would override these flags, and a password must not be in the DaemonSet. */}}
{{- $values := dict "ipalloc-range" "ipam.range" "ipalloc-range6" "ipam.range6" "ip-families" "ipam.families" "mtu" "mtu"
      "password" "the Secret weave-passwd" "dns-domain" "dns.domain" "conn-limit" "CONN_LIMIT in router.extraEnv"
      "ipalloc-init" "IPALLOC_INIT in router.extraEnv" "http-addr" "WEAVE_HTTP_ADDR in router.extraEnv"
      "metrics-addr" "WEAVE_METRICS_ADDR in router.extraEnv" "flow-cache" "flowCache" "direct-routing" "directRouting"
      "export-routes" "bgp.enabled" "no-masq-to" "noMasqueradeTo" }}
{{- range regexFindAll `(^|\s)--?[\w-]+` (join " " .router.extraArgs) -1 }}
{{- $flag := trim . | trimAll "-" }}
{{- if hasKey $values $flag }}
{{- fail (printf "router.extraArgs: --%s cannot be set here; use %s" $flag (get $values $flag)) }}
{{- end }}
{{- end }}

{{- end }}
{{- end }}

{{/* Refuses changes that would cut off the pods of a running installation, whether Helm made it or the manifest. */}}
{{- define "weave-net.validateChange" -}}
{{- $running := include "weave-net.running" . | fromJson }}
{{- $recorded := include "weave-net.recordedRange" . }}
{{- if dig "status" "numberReady" 0 $running }}
{{- $variables := dict }}
{{- range $running.spec.template.spec.containers }}
{{- if eq .name "weave" }}
{{- range .env }}
{{- $_ := set $variables .name . }}
{{- end }}
{{- end }}
{{- end }}
{{- $given := dig "IPALLOC_RANGE" "value" "" $variables }}
{{- $chosen := dig "metadata" "annotations" "weave-py/chosen-range" "" (lookup "v1" "ConfigMap" "kube-system" "weave-net") }}
{{- $range := $given | default $recorded | default $chosen | default "10.32.0.0/12" }}
{{- if and (or $given .Values.ipam.range) (ne $range (.Values.ipam.range | default "10.32.0.0/12")) }}
{{- fail (printf "ipam.range: running pods have addresses from another range; set ipam.range=%s" $range) }}
{{- end }}
{{- if and $variables.WEAVE_PASSWORD (ne (dig "WEAVE_PASSWORD" "valueFrom" "secretKeyRef" "name" "" $variables) "weave-passwd") }}
{{- fail "WEAVE_PASSWORD: the running routers do not take it from the Secret weave-passwd; move it there first" }}
{{- end }}
{{- else }}
{{- /* Pods keep their addresses while no router runs, as after `helm uninstall`. */}}
{{- $range := .Values.ipam.range }}
{{- if eq $range "cluster" }}
{{- $configuration := dig "data" "ClusterConfiguration" "" (lookup "v1" "ConfigMap" "kube-system" "kubeadm-config") }}
{{- $range = regexFind `podSubnet:.*` $configuration | regexFind `\d+(\.\d+){3}/\d+` }}
{{- end }}
{{- if and $recorded .Values.ipam.range (ne $recorded ($range | default "10.32.0.0/12")) }}
{{- fail (printf "ipam.range: pods have addresses from another range; set ipam.range=%s, or first run 'kubectl weave uninstall'" $recorded) }}
{{- end }}
{{- end }}
{{- end }}
