# The root file system of a node. BASE is the image of test pods.
ARG BASE
FROM ${BASE}
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends \
        conntrack containerd containernetworking-plugins ipset iptables kmod mount nftables procps runc \
    && rm -rf /var/lib/apt/lists/* \
    && mkdir -p /etc/cni/net.d /opt/cni/bin /opt/kubernetes /usr/lib/modules /var/lib/containerd \
    && cd /usr/lib/cni && cp bandwidth loopback portmap tuning /opt/cni/bin/
