# All objects are named weave-net and are in kube-system, whatever the name and the namespace of the release.
# With these defaults the chart gives deploy/weave-daemonset.yaml.

# For a parent chart, whose dependency has `condition: weave-net.enabled`.
enabled: true

image:
  # No image is published: build one, and push it to a registry that all nodes can reach.
  repository: weave-py
  # Empty: the chart's appVersion. To pin the image, append its digest: 1.2.3@sha256:...
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets in kube-system.
  pullSecrets: []

ipam:
  # The IPv4 range of pods, or `cluster` for the cluster's podSubnet. It cannot be changed once pods have addresses.
  # Empty: that of the existing mesh, else the cluster's, else 10.32.0.0/12 (docs/kubernetes/install.md).
  range: ""
  # The IPv6 prefix of pods, of 48 to 96 bits; `auto` for a unique local one; or `cluster` (docs/ipv6.md).
  # Empty: no IPv6, unless the range is `cluster` and the podSubnet is dual stack.
  range6: ""
  # The families of pods: [IPv4, IPv6], [IPv6, IPv4] or [IPv6]. Empty: IPv4, and IPv6 if it has a range.
  families: []
  # For each namespace, or "*" for all: IPv4 addresses, IPv4 networks and MAC addresses that only its pods may request
  # by annotation (docs/kubernetes/pods.md). For example:
  #   databases: [10.32.200.0/24]
  reservedAddresses: {}

# The MTU of pods: 576 to 65521, or `auto` to fit the nodes' network, which gives at most 1376 without jumbo frames.
# Empty: a new cluster fits that network once, and keeps the result. A node that has only sleeve gets 65521.
mtu: ""

# Lets the packets of known flows skip the bridge and netfilter. `on` also changes a conntrack setting of the node, which
# TCP needs for that; `auto` changes none; `off` (docs/internals/data-paths.md).
flowCache: "on"

# Sends pods' packets without encapsulation on unencrypted links: `auto` between nodes on one segment; `routed` also
# through routers that know the pods' addresses, as from BGP; `off`. The underlay must pass all of the pods' packets
# (docs/internals/data-paths.md).
directRouting: "off"

# Networks whose routes lead to each pod's own node, and that pods therefore reach with their own source address instead
# of the node's (docs/hosts/routing.md). For example: [10.1.0.0/16]
noMasqueradeTo: []

# Networks whose machines may reach pods by a route through a node. Nodes and API servers always may, as may every machine
# with `bgp.enabled` while this is empty (docs/hosts/routing.md). For example: [192.168.7.0/24]
routeFrom: []
# Networks to which a node routes not only its own pods, but all hosts of the mesh.
routeTo: []
routes:
  # The networks and DNS domains for which pods use the gateways that plain hosts offer (docs/hosts/routing.md).
  # For example: [192.168.7.0/24, office.example]
  accept: []

# Announces each node's pod addresses to your routers (docs/hosts/routing.md).
bgp:
  # Keep the node's prefixes in the routing table `table`, which nothing else on the node may use.
  enabled: false
  table: 6783
  # The routers of all racks; each node connects to those on its own subnets. With peers the pod gets the container
  # `bird`; without, your own BGP daemon reads the table. For example: [{address: 192.168.1.1, as: 64513}]
  peers: []
  # The AS number of the nodes.
  localAs: 64512
  # Those of the container `bird`.
  resources: {}

encryption:
  # Whether frames are encrypted (docs/encryption.md); peers must prove the mesh's password in either case. Unset: a new
  # cluster encrypts, and an existing one stays as it is. With the Secret weave-passwd, frames are always encrypted.
  enabled: null
  # Let everybody join without the password, unencrypted. A cluster that has no password then generates none.
  optional: false

dns:
  # Resolve the mesh's names from every pod: adds the Service weave-dns and a block in CoreDNS's Corefile
  # (docs/kubernetes/pods.md). Switching it off and `helm uninstall` remove both.
  enabled: false
  domain: weave.local
  # CoreDNS's ConfigMap in kube-system. Empty: add only the Service, and leave the cluster's DNS server to you.
  configMap: coredns

# Joins this cluster to others (docs/clusters/operating.md). dns.configMap gets a block for clusterset.local.
clusters:
  # The name by which the other clusters know this one. Empty: the chart has no gateways.
  name: ""
  # A Secret in kube-system whose key `token` has the output of `kubectl weave cluster invite`. Empty: the first cluster.
  tokenSecret: ""
  # The networks at which the others see this cluster's pods. Empty: chosen from the alias space.
  aliases: []
  # Ranges outside of the alias space in which other clusters may have their aliases.
  accept: []
  # The port that other clusters dial.
  service:
    # NodePort or LoadBalancer. Empty: none, so this cluster cannot invite.
    type: ""
    # 0: any node port, or 7783 on a load balancer.
    port: 0
    externalTrafficPolicy: Cluster
    annotations: {}
  # Where they dial it, as HOST or HOST:PORT. Empty: at the nodes or the load balancer.
  addresses: []
  # Further labels that the gateways' nodes must have.
  nodeSelector: {}
  # In seconds: the silence after which the standby takes over, and the limit for one request about the Lease.
  lease: {duration: 3, timeout: 2}
  # Install the CRDs of ServiceExport and ServiceImport, unless the cluster has others. The chart never deletes them.
  crds: true

antiSpoofing:
  # For each namespace, or "*" for all: the source addresses that a pod may request with the annotation
  # weave.works/allowed-sources. A source is an IP address, a network, a MAC address or `any`. For example:
  #   vpn: [192.168.7.0/24]
  annotationSources: {}

cni:
  # The node's directories of CNI plugins and of their configurations.
  binDir: /opt/cni/bin
  confDir: /etc/cni/net.d
  # Also install into the directories that the configuration of containerd or CRI-O names.
  # false: the init container does not mount the node's root.
  detectDirectories: true
  # Move aside configurations of other networks that the runtime would prefer.
  replace: false

updates:
  # RollingUpdate, or OnDelete to replace each pod yourself.
  strategy: RollingUpdate
  # How many nodes a rolling update changes at a time: a number or a percentage. A wrong value of any other setting can
  # stop that many routers.
  nodesAtOnce: 1
  # Whether a node's new pod takes over before its old one ends (docs/upgrade.md). Unset: true, unless one of the pod's
  # containers has requests or limits, or a node of 0.4.0 is at its limit of pods. The scheduler may evict a workload
  # to fit a second pod. Set it to false if the admission plugin LimitPodHardAntiAffinityTopology is on.
  overlap: null

monitoring:
  # These two need the CRDs of the Prometheus operator (docs/monitoring.md).
  podMonitor: false
  prometheusRule: false
  # A ConfigMap with the label grafana_dashboard, which Grafana's sidecar loads.
  dashboard: false
  # Labels of these objects, for the selectors of your Prometheus. For example: {release: prometheus}
  labels: {}

# The container `weave`.
router:
  # false: install only weave-npc, over Flannel or the CNI plugin bridge or ptp (docs/policy/other-networks.md).
  # It cannot be changed in an existing release.
  enabled: true
  # Flags (docs/reference/configuration.md). For example: [--no-nat-traversal]
  extraArgs: []
  # Variables (docs/kubernetes/reference.md), as in a pod. For example: [{name: CONN_LIMIT, value: "2000"}]
  extraEnv: []
  # docs/limits.md recommends requests for this container and weave-npc. They turn updates.overlap off.
  resources: {}
  # For runtimes that refuse /dev/net/tun or a writable /proc/sys to other containers.
  privileged: false
  # More capabilities. Before Linux 5.11, eBPF maps can need [SYS_RESOURCE].
  extraCapabilities: []

# The container `weave-npc`.
networkPolicy:
  # false: policies have no effect. The container removes its rules and stays idle.
  enabled: true
  # With router.enabled=false: the pods' bridge, or `none` for ptp. A node with another is not ready. Empty: detect it.
  bridge: ""
  # Count who talks to whom, for `weave npc flows`, `try` and `learn` (docs/policy/tutorial.md).
  flows: true
  # Let users with the role `view` ask `npc explain` and `npc flows` about their namespace. Adds a CRD and one pod.
  queries: false
  # weave-npc also writes denied connections to standard output as JSON, at most this many lines a second. 0: none.
  jsonDenialsPerSecond: 0
  # Pods see another node by its address on their network. true: an ipBlock that admits a node admits that address too,
  # and with it the clients of node ports that this node masquerades.
  ipBlocksMatchBridges: false
  # Let the NetworkPolicies of the namespace weave-hosts guard the nodes (docs/policy/nodes.md).
  hosts: false
  # The ports that those policies cannot close, such as 22 or 51820/udp. The underlay is everybody except pods.
  hostsKeepOpen:
    everybody: [6443]
    underlay: [22]
    nodes: [2379, 2380, 10250]
  # The addresses of the DNS servers that rules with domain names trust (docs/policy/egress-by-name.md).
  # Empty: the cluster's DNS Service and NodeLocal DNS.
  dnsServers: []
  # The seconds for which an address stays allowed after a lookup, if its TTL is shorter.
  dnsMinTtl: 300
  # Flags (docs/reference/npc-flags.md). For example: [--established=keep]
  extraArgs: []
  extraEnv: []
  # With router.enabled=false, empty means requests: {cpu: 50m, memory: 128Mi}.
  resources: {}

# Policy by HTTP method, path and header (docs/policy/http.md).
httpPolicy:
  # Adds the CRD of HTTPPolicy and the DaemonSet weave-http. false removes the proxies, and keeps the CRD and policies.
  enabled: false
  # The seconds for which connections that are open at an upgrade of weave-http may go on.
  drainSeconds: 600
  # Those of weave-http, which include the proxies of its node.
  resources:
    requests: {cpu: 100m, memory: 128Mi}

# The container `weave-init`. Its resources are also those of the chart's Jobs.
init:
  extraEnv: []
  resources: {}

# The pod. A node without it has no pod network.
nodeSelector:
  kubernetes.io/os: linux
tolerations:
  - {effect: NoSchedule, operator: Exists}
  - {effect: NoExecute, operator: Exists}
# The chart's other pods get only the nodeAffinity, which keeps them on the same nodes.
affinity: {}
# Also for weave-http and the Jobs. Gateways have system-cluster-critical.
priorityClassName: system-node-critical
# For all pods of the chart.
podLabels: {}
podAnnotations: {}
# Where SELinux denies access: {type: spc_t}
seLinuxOptions: {}
