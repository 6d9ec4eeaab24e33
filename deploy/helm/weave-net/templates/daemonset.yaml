{{- if not (include "weave-net.standalone" .) }}
{{- include "weave-net.validateValues" . }}
{{- include "weave-net.validateChange" . }}
{{- /* A limit implies a request. Two pods that request something may not fit on a node. */}}
{{- $overlap := eq .Values.updates.strategy "RollingUpdate" }}
{{- range list .Values.router .Values.networkPolicy .Values.init (and .Values.bgp.peers .Values.bgp | default dict) }}
{{- $overlap = and $overlap (not (or (.resources).requests (.resources).limits)) }}
{{- end }}
{{- if kindIs "bool" .Values.updates.overlap }}
{{- $overlap = .Values.updates.overlap }}
{{- else if and $overlap (include "weave-net.hasUnlabelledFullNode" .) }}
{{- $overlap = false }}
{{- end }}
{{- $policy := .Values.networkPolicy }}
{{- $families := join "," .Values.ipam.families | replace "IPv" "" }}
{{- $directRouting := include "weave-net.mode" .Values.directRouting }}
{{- $bgp := .Values.bgp }}
{{- $cni := .Values.cni -}}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "weave-net.metadata" . | nindent 2 }}
  {{- if or .Values.dns.enabled (.Values.clusters).name }}
  annotations:
    # Tells a later upgrade which blocks the chart added to a Corefile.
    weave.works/coredns-block: {{ include "weave-net.corednsBlock" . | quote }}
    weave.works/clusterset-block: {{ include "weave-net.clustersetBlock" . | quote }}
  {{- end }}
spec:
  minReadySeconds: 5
  selector:
    matchLabels: {name: weave-net}
  updateStrategy:
    type: {{ .Values.updates.strategy }}
    {{- if $overlap }}
    # If you add requests, exchange these two values: the scheduler may evict a workload to fit a second pod.
    rollingUpdate: {maxUnavailable: 0, maxSurge: {{ .Values.updates.nodesAtOnce }}}
    {{- else if eq .Values.updates.strategy "RollingUpdate" }}
    rollingUpdate: {maxUnavailable: {{ .Values.updates.nodesAtOnce }}, maxSurge: 0}
    {{- end }}
  template:
    metadata:
      labels:
        name: weave-net
        {{- include "weave-net.podLabels" . | nindent 8 }}
      annotations:
        {{- toYaml (mergeOverwrite (dict
              "container.apparmor.security.beta.kubernetes.io/weave" "unconfined"
              "kubectl.kubernetes.io/default-container" "weave"
              "prometheus.io/scrape" "true"
              "prometheus.io/port" "6782") (.Values.podAnnotations | default dict)) | nindent 8 }}
    spec:
      serviceAccountName: weave-net
      {{- include "weave-net.placement" . | nindent 6 }}
      {{- $affinity := deepCopy (.Values.affinity | default dict) }}
      {{- if $overlap }}
      # A router gives this label to a node at its limit of pods, so that its new pod waits instead of evicting a workload.
      {{- $required := "requiredDuringSchedulingIgnoredDuringExecution" }}
      {{- $term := dict "topologyKey" "weave.works/full" "labelSelector" (dict "matchLabels" (dict "name" "weave-net")) }}
      {{- $terms := append (dig "podAntiAffinity" $required list $affinity) $term }}
      {{- $affinity = mergeOverwrite $affinity (dict "podAntiAffinity" (dict $required $terms)) }}
      {{- end }}
      {{- with $affinity }}
      affinity: {{ toJson . }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      dnsPolicy: ClusterFirstWithHostNet
      restartPolicy: Always
      terminationGracePeriodSeconds: 30
      securityContext:
        seLinuxOptions: {{ .Values.seLinuxOptions | default dict | toJson }}
        # This profile allows the system calls of the capabilities below. It does not apply to privileged containers.
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # Loads kernel modules, writes sysctls, and installs the CNI plugin and its configuration.
        - name: weave-init
          {{- include "weave-net.image" . | nindent 10 }}
          args: [init]
          env:
            - name: HOSTNAME
              valueFrom: {fieldRef: {apiVersion: v1, fieldPath: spec.nodeName}}
            - {name: HOST_ROOT, value: /host}
            - {name: EXPECT_NPC, value: "{{ ternary 1 0 $policy.enabled }}"}
            {{- if $cni.detectDirectories }}
            # The runtime's configuration on the node can name other directories for CNI plugins.
            - {name: NODE_ROOT, value: /node}
            {{- end }}
            {{- $sources := .Values.antiSpoofing.annotationSources }}
            {{- $reserved := .Values.ipam.reservedAddresses }}
            {{- include "weave-net.variables" (dict "field" "init" "extra" .Values.init.extraEnv "set" (dict
                  "WEAVE_RESERVED_ADDRESSES" (and $reserved (toJson $reserved))
                  "WEAVE_CNI_REPLACE" (ternary "1" "" $cni.replace)
                  "WEAVE_ANNOTATION_SOURCES" (and $sources (toJson $sources)))) }}
          {{- with .Values.init.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- else }}
          # With this limit the pod is Burstable, and does not share the CPU time that is left for BestEffort pods.
          resources: {requests: {cpu: "0"}, limits: {cpu: "2"}}
          {{- end }}
          securityContext: {privileged: true, readOnlyRootFilesystem: true}
          volumeMounts:
            {{- if $cni.detectDirectories }}
            - {name: node-root, mountPath: /node, readOnly: true}
            {{- end }}
            - {name: cni-bin, mountPath: /host/opt/cni/bin}
            - {name: cni-conf, mountPath: /host/etc/cni/net.d}
            - {name: lib-modules, mountPath: /lib/modules, readOnly: true}
            - {name: xtables-lock, mountPath: /run/xtables.lock}
      containers:
        - name: weave
          {{- include "weave-net.image" . | nindent 10 }}
          env:
            - name: HOSTNAME
              valueFrom: {fieldRef: {apiVersion: v1, fieldPath: spec.nodeName}}
            - {name: INIT_CONTAINER, value: "true"}
            - {name: HOST_ROOT, value: /host}
            # Each start of the container has a new /dev.
            - {name: WEAVE_STARTED_FILE, value: /dev/weave-started}
            # Without the Secret weave-passwd, the routers generate a password, and keep it in weave-mesh.
            - name: WEAVE_PASSWORD
              valueFrom: {secretKeyRef: {name: weave-passwd, key: weave-passwd, optional: true}}
            - {name: WEAVE_PASSWORD_SECRET, value: weave-passwd}
            {{- $arguments := .Values.router.extraArgs | default list }}
            {{- if .Values.encryption.optional }}
            {{- $arguments = append $arguments "--password-optional" }}
            {{- end }}
            {{- if ne .Values.dns.domain "weave.local" }}
            {{- $arguments = append $arguments (print "--dns-domain=" .Values.dns.domain) }}
            {{- end }}
            {{- include "weave-net.variables" (dict "field" "router" "extra" .Values.router.extraEnv "set" (dict
                  "IPALLOC_RANGE" .Values.ipam.range
                  "IPALLOC_RANGE6" .Values.ipam.range6
                  "WEAVE_RESERVED_ADDRESSES" (and (not .Values.ipam.range) $reserved (toJson $reserved))
                  "WEAVE_IP_FAMILIES" (and (contains "6" $families) $families)
                  "WEAVE_ENCRYPTION" (and (kindIs "bool" .Values.encryption.enabled) (toString .Values.encryption.enabled))
                  "WEAVE_MTU" .Values.mtu
                  "WEAVE_FLOW_CACHE" (include "weave-net.mode" .Values.flowCache)
                  "WEAVE_DIRECT_ROUTING" (and (ne $directRouting "off") $directRouting)
                  "WEAVE_EXPORT_ROUTES" (and $bgp.enabled (int64 $bgp.table))
                  "WEAVE_NO_MASQ_TO" (join "," .Values.noMasqueradeTo)
                  "WEAVE_ROUTE_FROM" (join "," .Values.routeFrom)
                  "WEAVE_ROUTE_TO" (join "," .Values.routeTo)
                  "WEAVE_ACCEPT_ROUTES" (join "," (.Values.routes).accept)
                  "WEAVE_KUBE_DNS_NAMES" (ternary "1" "" .Values.dns.enabled)
                  "EXPECT_NPC" (ternary "" "0" $policy.enabled)
                  "EXTRA_ARGS" (join " " $arguments))) }}
          {{- /* With hostNetwork the scheduler reserves declared ports, and would not place a second pod on the node. */}}
          {{- if not $overlap }}
          ports:
            - {name: metrics, containerPort: 6782, protocol: TCP}
          {{- end }}
          # This passes once the router has taken over. Until then, the node's old pod answers on the ports.
          # It waits by itself, since each failure would be a Warning Event.
          startupProbe:
            exec: {command: [sh, -c, "until test -e /dev/weave-started; do sleep 0.5; done"]}
            timeoutSeconds: 60
            periodSeconds: 2
            failureThreshold: 4
          readinessProbe:
            httpGet: {host: 127.0.0.1, port: 6784, path: "/status?ready"}
            periodSeconds: 10
            timeoutSeconds: 5
          # No liveness probe: restarting an overloaded router would only slow it down further.
          {{- with .Values.router.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            {{- if .Values.router.privileged }}
            privileged: true
            {{- end }}
            readOnlyRootFilesystem: true
            {{- if semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version }}
            # The default profile forbids writing the sysctls of interfaces. Before 1.30 the pod's annotation says this.
            appArmorProfile: {type: Unconfined}
            {{- end }}
            capabilities:
              drop: [ALL]
              add: [NET_ADMIN, NET_RAW, NET_BROADCAST, SYS_ADMIN{{ range .Values.router.extraCapabilities }}, {{ quote . }}{{ end }}]
          volumeMounts:
            - {name: weavedb, mountPath: /weavedb}
            - {name: weave-run, mountPath: /run/weave}
            - {name: netns, mountPath: /run/netns, mountPropagation: HostToContainer}
            - {name: machine-id, mountPath: /host/etc/machine-id, readOnly: true}
            - {name: dbus, mountPath: /host/var/lib/dbus, readOnly: true}
            # Lets 'weave doctor' check whether the runtime uses the plugin.
            - {name: cni-bin, mountPath: /host/opt/cni/bin, readOnly: true}
            - {name: cni-conf, mountPath: /host/etc/cni/net.d, readOnly: true}
            - {name: tun, mountPath: /dev/net/tun}
            - {name: xtables-lock, mountPath: /run/xtables.lock}
        - name: weave-npc
          {{- include "weave-net.image" . | nindent 10 }}
          command: [weave-npc]
          {{- $flags := include "weave-net.policyFlags" $policy | fromJsonArray }}
          {{- if (.Values.httpPolicy).enabled }}
          {{- $flags = append $flags "--http-policy" }}
          {{- end }}
          {{- with concat $flags ($policy.extraArgs | default list) }}
          args: {{ toJson . }}
          {{- end }}
          env:
            - name: HOSTNAME
              valueFrom: {fieldRef: {apiVersion: v1, fieldPath: spec.nodeName}}
            {{- include "weave-net.variables" (dict "field" "networkPolicy" "extra" $policy.extraEnv "set" (dict
                  "IPALLOC_RANGE" .Values.ipam.range
                  "IPALLOC_RANGE6" .Values.ipam.range6
                  "WEAVE_FLOW_HISTORY" "/var/lib/weave/npc/flows.jsonl.gz"
                  "WEAVE_NPC_USER" "65533"
                  "WEAVE_NPC_STARTED_FILE" (ternary "/dev/shm/weave-npc-started" "" $policy.enabled)
                  "EXPECT_NPC" (ternary "" "0" $policy.enabled))) }}
          {{- if $policy.enabled }}
          {{- if not $overlap }}
          ports:
            - {name: npc-metrics, containerPort: 6781, protocol: TCP}
          {{- end }}
          # This passes once it has compiled the policies. The old pod enforces them until it ends.
          startupProbe:
            exec: {command: [sh, -c, "until test -e /dev/shm/weave-npc-started; do sleep 0.5; done"]}
            timeoutSeconds: 60
            periodSeconds: 2
            failureThreshold: 5
          readinessProbe:
            httpGet: {host: 127.0.0.1, port: 6781, path: "/metrics?ready"}
            periodSeconds: 10
            timeoutSeconds: 5
          {{- end }}
          {{- with $policy.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
              # It gives up SETUID when it has created its socket and become WEAVE_NPC_USER.
              add: [NET_ADMIN, SETUID]
          volumeMounts:
            - {name: npc-state, mountPath: /var/lib/weave/npc}
            - {name: weave-run, mountPath: /run/weave}
            - {name: npc-token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
        {{- if $bgp.peers }}
        # It has no readiness probe: a router that is down must not stop a rolling update.
        - name: bird
          {{- include "weave-net.image" . | nindent 10 }}
          # With runAsUser, BIRD would lose the capability for port 179, since Kubernetes sets no ambient ones.
          # setpriv changes the user and gives up all other capabilities before anything else runs.
          command:
            - setpriv
            - --reuid=65532
            - --regid=65532
            - --clear-groups
            - --inh-caps=-all,+net_bind_service
            - --ambient-caps=+net_bind_service
            - weave-bird
          args:
            - --table={{ int64 $bgp.table }}
            - --as={{ int64 $bgp.localAs }}
            {{- range $bgp.peers }}
            - {{ printf "--peer=%s=%d" .address (int64 .as) | quote }}
            {{- end }}
          terminationMessagePolicy: FallbackToLogsOnError
          {{- with $bgp.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            # The group lets `kubectl exec` run birdc.
            runAsGroup: 65532
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
              add: [NET_BIND_SERVICE, SETUID, SETGID]
          volumeMounts:
            - {name: bird-run, mountPath: /run/bird}
            # Kubernetes gives no token to a container that has a mount at this path.
            - {name: no-token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
        {{- end }}
      volumes:
        {{- if $bgp.peers }}
        - {name: bird-run, emptyDir: {}}
        - {name: no-token, emptyDir: {}}
        {{- end }}
        - {name: weavedb, hostPath: {path: /var/lib/weave, type: DirectoryOrCreate}}
        # The history of flows. weave-npc gets only this part, since the router's has the passwords.
        - {name: npc-state, hostPath: {path: /var/lib/weave/npc, type: DirectoryOrCreate}}
        # The pod's usual token, but with mode 0400: only the API proxy of weave-npc, which stays root, can read it.
        - name: npc-token
          projected:
            defaultMode: 256
            sources:
              - serviceAccountToken: {path: token, expirationSeconds: 3607}
              - configMap: {name: kube-root-ca.crt}
        - {name: weave-run, hostPath: {path: /run/weave, type: DirectoryOrCreate}}
        - {name: netns, hostPath: {path: /run/netns, type: DirectoryOrCreate}}
        {{- if $cni.detectDirectories }}
        - {name: node-root, hostPath: {path: /}}
        {{- end }}
        - {name: cni-bin, hostPath: {path: {{ toJson $cni.binDir }}, type: DirectoryOrCreate}}
        - {name: cni-conf, hostPath: {path: {{ toJson $cni.confDir }}, type: DirectoryOrCreate}}
        # The peer name is derived from these files, at the same paths as in Weave Net.
        - {name: machine-id, hostPath: {path: /etc/machine-id, type: FileOrCreate}}
        - {name: dbus, hostPath: {path: /var/lib/dbus, type: DirectoryOrCreate}}
        - {name: lib-modules, hostPath: {path: /lib/modules}}
        - {name: tun, hostPath: {path: /dev/net/tun, type: CharDevice}}
        - {name: xtables-lock, hostPath: {path: /run/xtables.lock, type: FileOrCreate}}
{{- end }}
