apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication:
  x509: {clientCAFile: /etc/kubernetes/ca.crt}
clusterDNS: [$dns_address]
clusterDomain: cluster.local
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
# Tests need not wait a minute for a changed ConfigMap, or ten seconds for a node's status.
syncFrequency: 5s
nodeStatusUpdateFrequency: 2s
nodeStatusReportFrequency: 5m
# The node shares its kernel, limits and disk with the machine, and cannot pull an image again.
failCgroupV1: false
failSwapOn: false
oomScoreAdj: 0
maxOpenFiles: $max_open_files
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 100Mi, nodefs.available: 0%, imagefs.available: 0%}
