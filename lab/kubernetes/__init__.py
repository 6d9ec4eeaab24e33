"""A real Kubernetes cluster on one machine, made of Debian's and conda-forge's packages.

The control plane shares a network namespace with the nodes' switch. A node is a set of namespaces with its own root
file system, containerd, kubelet and kube-proxy. Nothing has a link to the machine's network.
"""
