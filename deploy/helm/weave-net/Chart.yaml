apiVersion: v2
name: weave-net
description: weave_py, a mesh overlay network for pods, with encryption, network policy and DNS
type: application
version: 0.5.0
appVersion: "0.5.0"
# The suffix admits versions such as v1.27.4-eks-1. An upper limit would block upgrades of a running release.
kubeVersion: ">=1.27.0-0"
keywords: [cni, network, network-policy, overlay]
