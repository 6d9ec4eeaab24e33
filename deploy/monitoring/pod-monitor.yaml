# For the Prometheus operator: metrics of routers and of weave-npc on all nodes.
# Written by script/generate from the chart in deploy/helm/weave-net.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: weave-net
  namespace: kube-system
  labels:
    app.kubernetes.io/component: network
    app.kubernetes.io/instance: weave-net
    app.kubernetes.io/name: weave-net
    name: weave-net
spec:
  selector:
    matchLabels: {name: weave-net}
  # Targets are selected by container, because pods whose updates overlap cannot declare ports.
  podMetricsEndpoints:
    - relabelings:
        - {action: keep, sourceLabels: [__meta_kubernetes_pod_container_name], regex: weave}
        - {sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: instance}
        - {sourceLabels: [__meta_kubernetes_pod_ip], targetLabel: __address__, regex: "([^:]+)", replacement: "$1:6782"}
        - {sourceLabels: [__meta_kubernetes_pod_ip], targetLabel: __address__, regex: "(.*:.*)", replacement: "[$1]:6782"}
    - relabelings:
        - {action: keep, sourceLabels: [__meta_kubernetes_pod_container_name], regex: weave-npc}
        - {sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: instance}
        - {sourceLabels: [__meta_kubernetes_pod_ip], targetLabel: __address__, regex: "([^:]+)", replacement: "$1:6781"}
        - {sourceLabels: [__meta_kubernetes_pod_ip], targetLabel: __address__, regex: "(.*:.*)", replacement: "[$1]:6781"}
