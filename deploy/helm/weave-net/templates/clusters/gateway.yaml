{{- if (.Values.clusters).name }}
{{- $clusters := .Values.clusters }}
{{- $image := include "weave-net.image" . | fromYaml }}
{{- $placement := include "weave-net.placement" . | fromYaml }}
{{- /* The gateway fills these two. */}}
{{ include "weave-net.gatewayObject" (list "v1" "ConfigMap" "weave-clusters") }}
{{ include "weave-net.gatewayObject" (list "coordination.k8s.io/v1" "Lease" "weave-gateway") }}
{{- /* The gateway's own traffic must pass a default-deny policy of the namespace. */}}
{{ include "weave-net.gatewayObject" (list "networking.k8s.io/v1" "NetworkPolicy" "weave-gateway") }}
spec:
  podSelector: {matchLabels: {name: weave-gateway}}
  policyTypes: [Ingress, Egress]
  ingress:
    - ports:
        - {protocol: TCP, port: 7783}
        - {protocol: UDP, port: 7783}
        - {protocol: TCP, port: 5353}
        - {protocol: UDP, port: 5353}
        - {protocol: TCP, port: 6782}
        - {protocol: UDP, port: 7784}
  egress: [{}]
{{ include "weave-net.gatewayObject" (list "apps/v1" "Deployment" "weave-gateway") }}
spec:
  replicas: 2
  minReadySeconds: 5
  strategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 0, maxSurge: 1}}
  selector: {matchLabels: {name: weave-gateway}}
  template:
    metadata:
      labels: {name: weave-gateway, app.kubernetes.io/part-of: weave-clusters
        {{- range $name, $value := omit (.Values.podLabels | default dict) "app.kubernetes.io/part-of" }}, {{ quote $name }}: {{ quote $value }}{{ end }}}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "6782"}
    spec:
      serviceAccountName: weave-gateway
      priorityClassName: system-cluster-critical
      imagePullSecrets: {{ $placement.imagePullSecrets | default list | toJson }}
      nodeSelector: {{ merge (dict) ($clusters.nodeSelector | default dict) (.Values.nodeSelector | default dict) | toJson }}
      # The DaemonSet's tolerations of all taints would keep a replica on a dead or drained node.
      tolerations:
        - {key: CriticalAddonsOnly, operator: Exists}
        - {key: node-role.kubernetes.io/control-plane, operator: Exists, effect: NoSchedule}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
        {{- range .Values.tolerations }}
        {{- if .key }}
        - {{ toJson . }}
        {{- end }}
        {{- end }}
      # Unlike anti-affinity, this permits a single node, and ignores the pods that a rolling update is about to end.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector: {matchLabels: {name: weave-gateway}}
          matchLabelKeys: [pod-template-hash]
      # The names of other clusters are external, and CoreDNS may be the one that has just failed.
      dnsPolicy: Default
      {{- with (.Values.affinity).nodeAffinity }}
      affinity: {nodeAffinity: {{ toJson . }}}
      {{- end }}
      enableServiceLinks: false
      terminationGracePeriodSeconds: 10
      securityContext: {seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: gateway
          image: {{ quote $image.image }}
          imagePullPolicy: {{ $image.imagePullPolicy }}
          command: [weave-kube, gateway]
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: WEAVE_CLUSTER, value: {{ pick $clusters "name" "tokenSecret" "aliases" "accept" "addresses" | merge (dict "format" 1) | toJson | quote }}}  # chart only
            {{- range $name, $seconds := $clusters.lease }}
            - {name: WEAVE_LEASE_{{ upper $name }}, value: {{ quote $seconds }}}  # chart only
            {{- end }}
          ports: [{name: metrics, containerPort: 6782, protocol: TCP}]
          readinessProbe: {httpGet: {path: /ready, port: 6782}, periodSeconds: 1, timeoutSeconds: 5, failureThreshold: 3}
          livenessProbe: {httpGet: {path: /healthz, port: 6782}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
          resources: {requests: {cpu: 50m, memory: 100Mi}}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [NET_ADMIN]}
          volumeMounts: [{name: tun, mountPath: /dev/net/tun}]
      volumes: [{name: tun, hostPath: {path: /dev/net/tun, type: CharDevice}}]
{{ include "weave-net.gatewayObject" (list "policy/v1" "PodDisruptionBudget" "weave-gateway") }}
spec: {maxUnavailable: 1, selector: {matchLabels: {name: weave-gateway}}, unhealthyPodEvictionPolicy: AlwaysAllow}
{{ include "weave-net.gatewayObject" (list "v1" "Service" "weave-clusterset-dns") }}
spec:
  selector: {name: weave-gateway}
  ports: [{name: tcp, protocol: TCP, port: 53, targetPort: 5353}, {name: udp, protocol: UDP, port: 53, targetPort: 5353}]
{{- end }}
