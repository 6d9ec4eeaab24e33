# Prometheus alert rules for weave_py. What each metric means: docs/reference/api.md.
groups:
  - name: weave
    rules:
      - alert: WeaveRouterDown
        # The job's name is the user's choice, so a router is known by its pod, or by a metric that it had lately.
        expr: |
          max by (instance) (
            up{container="weave", pod=~"weave-net-.+"} == 0
            or (up == 0 and last_over_time(weave_state_lost[1d]))
          )
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "the router on {{ $labels.instance }} does not answer: new containers there get no address"
          remedy: "read its log; on Kubernetes, describe the node's weave-net pod"
      - alert: WeaveLinkBroken
        expr: sum by (instance) (weave_connections{state!="established"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} connections that are not established"
          remedy: "weave status mesh on any node says which, and why"
      - alert: WeaveLinkInUserSpace
        # Only where the kernel's data path runs at all.
        expr: |
          sum by (instance) (weave_connections{state="established", type="sleeve"}) > 0
          and on (instance) count by (instance) (weave_fastdp_events_total)
        for: 15m
        labels: {severity: info}
        annotations:
          summary: "{{ $value }} links of {{ $labels.instance }} carry frames in user space, though the kernel could"
          remedy: "weave status mesh shows the reason"
      - alert: WeaveFinding
        expr: sum by (instance, check) (weave_findings) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "weave doctor finds something wrong on {{ $labels.instance }}: {{ $labels.check }}"
          remedy: "weave doctor on that node says what, and what to do"
      - alert: WeaveOwnerUnreachable
        expr: max(weave_ipam_unreachable_count) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes that own addresses cannot be reached"
          remedy: "for one that is gone for good: weave rmpeer NAME, on one node"
      - alert: WeaveAddressesWaited
        expr: sum by (instance) (weave_ipam_pending_allocates) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "containers on {{ $labels.instance }} wait for an address"
          remedy: "weave status on that node shows the reason"
      - alert: WeaveRingDisputed
        expr: max(weave_ipam_disputes) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "nodes disagree on who owns {{ $value }} parts of the address range"
          remedy: "weave status shows the disputes; docs/troubleshooting.md says how to end one"
      - alert: WeaveNodesDiffer
        expr: max by (subject) (weave_differing_peers) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "nodes hold different views of the {{ $labels.subject }}"
          remedy: "weave status agree says which"
      - alert: WeaveStateLost
        expr: weave_state_lost > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} lost its state, and gives out no addresses until its peers tell it the ring"
          remedy: "see that it is connected: weave status connections"
      - alert: WeavePolicyNotInForce
        # Without a router, no other metric shows that weave-npc has ended.
        expr: |
          weavenpc_ready == 0
          or (up{container="weave-npc", pod=~"weave-net-.+"} == 0 unless on (pod) up{container="weave"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "network policy is not in force on {{ $labels.instance }}"
          remedy: "weave npc status on that node shows the reason"
      - alert: WeaveClusterGatewayDown
        expr: max(weave_cluster_gateway_up) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "no gateway is active, so all other clusters are unreachable"
          remedy: "kubectl -n kube-system describe pods -l name=weave-gateway"
      - alert: WeaveClusterUnreachable
        expr: max by (cluster) (weave_cluster_link_up) == 0 and on () max(weave_cluster_gateway_up) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "the cluster {{ $labels.cluster }} is unreachable, and its endpoints are withdrawn"
          remedy: "kubectl weave cluster status shows the reason"
