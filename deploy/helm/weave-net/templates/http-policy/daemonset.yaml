{{- if (.Values.httpPolicy).enabled }}
{{- if not (and .Values.networkPolicy.enabled (dig "enabled" true .Values.router)) }}
{{- fail "httpPolicy.enabled: it needs the router and network policy; set it to false, or turn both on" }}
{{- end -}}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: weave-http
  namespace: kube-system
  labels:
    name: weave-http
    {{- include "weave-net.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {name: weave-http}
  # The new pod takes the listeners over from the old one. With OnDelete, the two would never meet.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 0, maxSurge: {{ .Values.updates.nodesAtOnce }}}
  template:
    metadata:
      labels:
        name: weave-http
        {{- include "weave-net.podLabels" . | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      {{- include "weave-net.placement" . | nindent 6 }}
      {{- with (.Values.affinity).nodeAffinity }}
      affinity: {nodeAffinity: {{ toJson . }}}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      terminationGracePeriodSeconds: {{ int64 (.Values.httpPolicy.drainSeconds | default 600) }}
      securityContext:
        seLinuxOptions: {{ .Values.seLinuxOptions | default dict | toJson }}
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: weave-http
          {{- include "weave-net.image" . | nindent 10 }}
          args: [http, --ready-file=/run/weave-http/ready, --generation=$(GENERATION)]
          env:
            - name: GENERATION
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['pod-template-generation']"}}
          # No port, since two of these pods share the node's network during an upgrade.
          readinessProbe:
            exec: {command: [test, -e, /run/weave-http/ready]}
            periodSeconds: 5
            timeoutSeconds: 5
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            {{- .Values.httpPolicy.resources | default dict | toYaml | nindent 12 }}
          securityContext:
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
              # To enter a pod's network namespace, to write its rules, and to run its proxy as another user.
              add: [SYS_ADMIN, NET_ADMIN, NET_RAW, SETUID, SETGID, KILL]
          volumeMounts:
            - {name: readiness, mountPath: /run/weave-http}
            - {name: weave-run, mountPath: /run/weave}
            - {name: netns, mountPath: /run/netns, mountPropagation: HostToContainer}
      volumes:
        - {name: readiness, emptyDir: {medium: Memory}}
        - {name: weave-run, hostPath: {path: /run/weave, type: DirectoryOrCreate}}
        - {name: netns, hostPath: {path: /run/netns, type: DirectoryOrCreate}}
{{- end }}
