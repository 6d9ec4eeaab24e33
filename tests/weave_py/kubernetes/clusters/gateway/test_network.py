"""A gateway refuses to start in a pod in which it cannot work."""

from functools import partial

import pytest

from lab.net import inside, run, run_ip
from linux.errors import HostError
from tests.namespaces import namespace, within
from weave_py.kubernetes.clusters.gateway.network import read_pod, require_forwarding


def test_pod_without_an_address_or_without_forwarding_is_refused_with_the_remedy() -> None:
    with namespace() as name:
        with pytest.raises(HostError, match="must run on the pod network"):
            within(name, partial(read_pod, "gateway", "node1"))
        addresses = ("address add fd32::2/108 dev eth0 nodad", "address add 10.32.0.2/12 dev eth0")
        run_ip(name, "link add eth0 up mtu 1376 type veth peer name port", *addresses)
        run(*inside(name, "sysctl", "-q", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=0"))
        pod = within(name, partial(read_pod, "gateway", "node1"))
        assert (list(map(str, pod.ranges)), pod.mtu) == (["10.32.0.0/12", "fd32::/108"], 1376)
        with pytest.raises(HostError, match=r"IPv6 forwarding is off .* upgrade the DaemonSet .* node1"):
            within(name, partial(require_forwarding, pod))
