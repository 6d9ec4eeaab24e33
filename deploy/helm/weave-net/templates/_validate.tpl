{{/* Fails unless `value` matches `pattern`. Arguments: field, value, pattern, remedy. */}}
{{- define "weave-net.expect" -}}
{{- if not (regexMatch (printf "^(%s)$" (index . 2)) (toString (index . 1))) }}
{{- fail (printf "%s: %q is not valid; %s" (index . 0) (toString (index . 1)) (index . 3)) }}
{{- end }}
{{- end }}

{{/* The address of an IP address or a network, in binary digits. */}}
{{- define "weave-net.bits" -}}
{{- $address := first (splitList "/" .) }}
{{- if contains "." $address }}
{{- range splitList "." $address }}{{ printf "%08b" (atoi .) }}{{ end }}
{{- else }}
{{- $omitted := repeat (int (max 0 (sub 8 (len (compact (splitList ":" $address)))))) "0:" }}
{{- range compact (splitList ":" (replace "::" (print ":" $omitted) $address)) }}{{ printf "%016b" (int (print "0x" .)) }}{{ end }}
{{- end }}
{{- end }}

{{/* Fails if `value` is a network with host bits, which the programs refuse. Arguments: field, value. */}}
{{- define "weave-net.expectNetwork" -}}
{{- if contains "/" (index . 1) }}
{{- $bits := include "weave-net.bits" (index . 1) }}
{{- if or (gt (len $bits) 128) (contains "1" (substr (atoi (base (index . 1))) (len $bits) $bits)) }}
{{- fail (printf "%s: %q is not a network; set the bits after its prefix to zero" (index . 0) (index . 1)) }}
{{- end }}
{{- end }}
{{- end }}

{{/* Fails unless `value` is an AS number. Arguments: field, value. */}}
{{- define "weave-net.expectAs" -}}
{{- $number := int64 (index . 1) }}
{{- if or (lt $number 1) (gt $number 4294967294) (eq $number 23456) }}
{{- fail (printf "%s: %d is not valid; give an AS number such as 64512" (index . 0) $number) }}
{{- end }}
{{- end }}

{{/* Checks formats and combinations of values. values.schema.json has checked names and types. */}}
{{- define "weave-net.validateValues" -}}
{{- $octet := `(25[0-5]|2[0-4]\d|1\d\d|[1-9]?\d)` }}
{{- $ipv4 := printf `%s(\.%s){3}` $octet $octet }}
{{- $group := `[[:xdigit:]]{1,4}` }}
{{- $groups := printf `(%s(:%s){0,6})?` $group $group }}
{{- $ipv6 := printf `(%s(:%s){7}|%s::%s)` $group $group $groups $groups }}
{{- $mac := `[[:xdigit:]][02468aceACE](:[[:xdigit:]]{2}){5}` }}
{{- $label := `[a-z0-9]([a-z0-9-]*[a-z0-9])?` }}
{{- $name := printf `%s(\.%s)*` $label $label }}
{{- with .Values }}

{{- with .clusters }}
{{- if regexMatch `^weave\d+-.{40}` (.tokenSecret | default "") }}
{{- fail "clusters.tokenSecret: this is a token; put it into a Secret, and give that Secret's name" }}
{{- end }}
{{- if or .name .tokenSecret (.service).type }}
{{- include "weave-net.expect" (list "clusters.name" (.name | default "") `[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?` "give a DNS label such as west") }}
{{- end }}
{{- range $field, $networks := pick . "aliases" "accept" }}
{{- range $networks }}
{{- include "weave-net.expect" (list (print "clusters." $field) . (printf `(%s|%s)/\d+` $ipv4 $ipv6) "give a network such as 10.64.0.0/12") }}
{{- include "weave-net.expectNetwork" (list (print "clusters." $field) .) }}
{{- end }}
{{- end }}
{{- end }}

{{- include "weave-net.expect" (list "image.repository" .image.repository `([\w.:\[\]-]+/)*[a-z0-9._-]+`
      "give a name such as REGISTRY/weave-py, and its tag in image.tag") }}
{{- include "weave-net.expect" (list "image.tag" .image.tag `|\w[\w.-]*(@\w+:[[:xdigit:]]+)?`
      "give a tag such as 1.2.3 or 1.2.3@sha256:DIGEST") }}
{{- include "weave-net.expect" (list "ipam.range" .ipam.range (printf `|cluster|%s/([1-9]|[12]\d|30)` $ipv4)
      "give an IPv4 network such as 10.32.0.0/12, or cluster") }}
{{- include "weave-net.expect" (list "ipam.range6" .ipam.range6 (printf `|auto|cluster|%s/(4[89]|[5-8]\d|9[0-6])` $ipv6)
      "give an IPv6 prefix of 48 to 96 bits such as fd12:3456:789a::/64, auto, or cluster") }}
{{- include "weave-net.expectNetwork" (list "ipam.range" .ipam.range) }}
{{- include "weave-net.expectNetwork" (list "ipam.range6" .ipam.range6) }}
{{- if regexMatch `(?i)^(::|(ff[[:xdigit:]]|fe[89ab])[[:xdigit:]]:)` .ipam.range6 }}
{{- fail (printf "ipam.range6: %q is reserved; give a prefix such as fd12:3456:789a::/64, or auto" .ipam.range6) }}
{{- end }}
{{- $families := join "," .ipam.families }}
{{- include "weave-net.expect" (list "ipam.families" $families `|IPv4|IPv6|IPv4,IPv6|IPv6,IPv4` "list each family once") }}
{{- if and (contains "IPv6" $families) (not .ipam.range6) (ne .ipam.range "cluster") }}
{{- fail "ipam.families: IPv6 needs a prefix; set ipam.range6, for example to auto" }}
{{- else if and (eq $families "IPv4") (or .ipam.range6 (eq .ipam.range "cluster")) }}
{{- fail "ipam.families: IPv4 alone excludes ipam.range6 and ipam.range=cluster; remove one of the values" }}
{{- end }}

{{- $mtu := toString .mtu }}
{{- if not (or (has $mtu (list "" "auto")) (and (ge (atoi $mtu) 576) (le (atoi $mtu) 65521))) }}
{{- fail (printf "mtu: %q is not valid; give 576 to 65521, or auto" $mtu) }}
{{- else if and .ipam.range6 (atoi $mtu) (lt (atoi $mtu) 1280) }}
{{- fail (printf "mtu: %s is too small for IPv6; give at least 1280, or remove ipam.range6" $mtu) }}
{{- end }}

{{- include "weave-net.expect" (list "flowCache" (include "weave-net.mode" .flowCache) `on|auto|off` "give on, auto or off") }}
{{- include "weave-net.expect" (list "directRouting" (include "weave-net.mode" .directRouting) `auto|routed|off`
      "give auto, routed or off") }}
{{- range .noMasqueradeTo }}
{{- include "weave-net.expect" (list "noMasqueradeTo" . (printf `%s(/([12]?\d|3[0-2]))?|%s(/(\d\d?|1[01]\d|12[0-8]))?` $ipv4 $ipv6)
      "give networks such as 10.1.0.0/16") }}
{{- include "weave-net.expectNetwork" (list "noMasqueradeTo" .) }}
{{- end }}
{{- $table := int64 .bgp.table }}
{{- if or (lt $table 1) (gt $table 4294967295) (and (ge $table 252) (le $table 255)) }}
{{- fail (printf "bgp.table: %d is not valid; give the number of an unused routing table, such as 6783" $table) }}
{{- else if and .bgp.peers (not .bgp.enabled) }}
{{- fail "bgp.peers: there would be no routes to announce; set bgp.enabled=true, or remove the peers" }}
{{- end }}
{{- include "weave-net.expectAs" (list "bgp.localAs" .bgp.localAs) }}
{{- $peers := dict }}
{{- range .bgp.peers }}
{{- include "weave-net.expect" (list "bgp.peers" .address (print $ipv4 "|" $ipv6) "give a router's IP address") }}
{{- include "weave-net.expectAs" (list "bgp.peers" .as) }}
{{- $bits := include "weave-net.bits" .address }}
{{- /* Unspecified, loopback and multicast addresses, and in IPv6 link-local ones. */}}
{{- if regexMatch (ternary `^(0+$|01111111|1110)` `^(0+1?$|11111111|1111111010)` (contains "." .address)) $bits }}
{{- fail (printf "bgp.peers: %q is not valid; give a router's unicast address, in IPv6 not link-local" .address) }}
{{- else if hasKey $peers $bits }}
{{- fail (printf "bgp.peers: %q is given twice; remove one" .address) }}
{{- end }}
{{- $_ := set $peers $bits true }}
{{- end }}

{{- range $namespace, $sources := .antiSpoofing.annotationSources }}
{{- include "weave-net.expect" (list "antiSpoofing.annotationSources" $namespace (print `\*|` $label)
      "a key is the name of a namespace, or * for all") }}
{{- range $sources }}
{{- include "weave-net.expect" (list (printf "antiSpoofing.annotationSources.%s" $namespace) .
      (printf `any|%s|%s(/([12]?\d|3[0-2]))?|%s(/(\d\d?|1[01]\d|12[0-8]))?` $mac $ipv4 $ipv6)
      "give an IP address, a network, a unicast MAC address, or any") }}
{{- include "weave-net.expectNetwork" (list (printf "antiSpoofing.annotationSources.%s" $namespace) .) }}
{{- end }}
{{- end }}
{{- range $namespace, $addresses := .ipam.reservedAddresses }}
{{- include "weave-net.expect" (list "ipam.reservedAddresses" $namespace (print `\*|` $label)
      "a key is the name of a namespace, or * for all") }}
{{- range $addresses }}
{{- include "weave-net.expect" (list (printf "ipam.reservedAddresses.%s" $namespace) .
      (printf `%s|%s(/([12]?\d|3[0-2]))?` $mac $ipv4) "give an IPv4 address, an IPv4 network or a unicast MAC address") }}
{{- include "weave-net.expectNetwork" (list (printf "ipam.reservedAddresses.%s" $namespace) .) }}
{{- $range := $.Values.ipam.range | default (include "weave-net.recordedRange" $) | default "10.32.0.0/12" }}
{{- if and (contains "." .) (ne $range "cluster")
      (not (hasPrefix (trunc (atoi (base $range)) (include "weave-net.bits" $range)) (include "weave-net.bits" .))) }}
{{- fail (printf "ipam.reservedAddresses.%s: %q is outside ipam.range; choose from %s, or set ipam.range" $namespace . $range) }}
{{- end }}
{{- end }}
{{- end }}

{{- include "weave-net.expect" (list "dns.domain" .dns.domain (print $name `\.?`) "give a domain such as weave.local") }}
{{- if regexMatch `^(local|cluster\.local|(.*\.)?(svc|pod)\.cluster\.local)\.?$` .dns.domain }}
{{- fail (printf "dns.domain: %q would hide the cluster's names; give a domain such as weave.local" .dns.domain) }}
{{- end }}
{{- include "weave-net.expect" (list "dns.configMap" .dns.configMap (print "|" $name) "give the name of CoreDNS's ConfigMap") }}
{{- range .networkPolicy.dnsServers }}
{{- include "weave-net.expect" (list "networkPolicy.dnsServers" . (print $ipv4 "|" $ipv6) "give IP addresses such as 10.96.0.10") }}
{{- end }}
{{- $minTtl := int64 (dig "dnsMinTtl" 300 .networkPolicy) }}
{{- if or (lt $minTtl 1) (gt $minTtl 604800) }}
{{- fail (printf "networkPolicy.dnsMinTtl: %d is not valid; give 1 to 604800 seconds" $minTtl) }}
{{- end }}
{{- include "weave-net.expect" (list "cni.binDir" .cni.binDir `/.+` "give an absolute path such as /opt/cni/bin") }}
{{- include "weave-net.expect" (list "cni.confDir" .cni.confDir `/.+` "give an absolute path such as /etc/cni/net.d") }}
{{- include "weave-net.expect" (list "updates.nodesAtOnce" .updates.nodesAtOnce `[1-9]\d*|([1-9]\d?|100)%`
      "give a number from 1 on, or a percentage such as 10%") }}
{{- if and (eq .updates.strategy "OnDelete") (or .updates.overlap (ne (toString .updates.nodesAtOnce) "1")) }}
{{- fail "updates.strategy: OnDelete excludes updates.overlap and updates.nodesAtOnce; choose RollingUpdate, or remove them" }}
{{- end }}

{{- range $field := list "router" "networkPolicy" "init" "bgp" }}
{{- $container := get $.Values $field }}
{{- range $kind, $quantities := $container.resources }}
{{- range $resource, $quantity := $quantities }}
{{- include "weave-net.expect" (list (printf "%s.resources.%s.%s" $field $kind $resource) $quantity
      `(\d+\.?\d*|\.\d+)([mkMGTPE]|[KMGTPE]i|[eE][+-]?\d+)?` "give a quantity such as 50m or 100Mi") }}
{{- end }}
{{- end }}
{{- /* Variables that other parts of the chart depend on. */}}
{{- $values := dict "IPALLOC_RANGE" "ipam.range" "IPALLOC_RANGE6" "ipam.range6" "EXPECT_NPC" "networkPolicy.enabled"
      "WEAVE_PASSWORD" "the Secret weave-passwd" "WEAVE_PASSWORD_SECRET" "the Secret weave-passwd"
      "EXTRA_ARGS" "extraArgs" "NODE_ROOT" "cni.detectDirectories" "WEAVE_FLOW_CACHE" "flowCache" }}
{{- range $container.extraEnv }}
{{- if hasKey $values .name }}
{{- fail (printf "%s.extraEnv: %s cannot be set here; use %s" $field .name (get $values .name)) }}
{{- else if has .name (list "HOSTNAME" "HOST_IP" "HOST_ROOT" "INIT_CONTAINER") }}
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
{{- /* Routers of earlier releases read the Secret only when they start. */}}
{{- if and .Values.encryption.enabled (not .Values.encryption.optional) (not $variables.WEAVE_PASSWORD_SECRET)
      (not (lookup "v1" "Secret" "kube-system" "weave-passwd")) }}
{{- fail "encryption.enabled: the running routers would be cut off; install without it, and set it after the rollout" }}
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
{{- /* The routers compare more, but this refusal reaches the user sooner. */}}
{{- if and $range (not $recorded) (not $running) }}
{{- $service := dig "spec" "clusterIP" "" (lookup "v1" "Service" "default" "kubernetes") }}
{{- if contains "." $service }}
{{- if hasPrefix (trunc (atoi (base $range)) (include "weave-net.bits" $range)) (include "weave-net.bits" $service) }}
{{- fail (printf "ipam.range: %s overlaps the Service range, which has %s; give another network, or none" $range $service) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
