"""Models whose nodes are guarded, and the NAT that a node has."""

import contextlib
from collections.abc import Iterator
from ipaddress import ip_address, ip_network
from typing import Any

from lab.net import inside, run
from tests.weave_py.policy.cases import FIXTURES, Cluster
from tests.weave_py.policy.site import Site
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.hosts import HOSTS, Clients, HostGuard, make_node_guard
from weave_py.policy.model.objects import NAMESPACE_LABEL
from weave_py.policy.model.traffic import PortRange, Protocol

Document = dict[str, Any]
POD_NETWORKS = ip_network("10.32.0.0/12"), ip_network("fd00:32::/32")
_KEPT_OPEN = {Clients.ALL: (6443,), Clients.UNDERLAY: (22,), Clients.NODES: (2379, 2380, 10250)}
NODE_GUARD = make_node_guard(
    {clients: tuple(PortRange(Protocol.TCP, one, one) for one in ports) for clients, ports in _KEPT_OPEN.items()}
)
ROLES = {"n1": "worker", "n2": "storage"}
SERVICE = "10.96.0.9"
# A node port of shop/db, and Services whose endpoints are processes of n1.
_NAT = f"""table inet nat_of_node {{
  chain services {{ type nat hook prerouting priority -100;
    fib daddr type local tcp dport {{ 30080, 30081 }} dnat ip to 10.32.1.3:5432
    fib daddr type local tcp dport {{ 30080, 30081 }} dnat ip6 to [fd00:32:1::3]:5432
    ip daddr {SERVICE} dnat ip to 192.0.2.11
    fib daddr type local tcp dport 31100 dnat ip to 192.0.2.11:9100
    fib daddr type local tcp dport 32250 dnat ip to 192.0.2.11:10250
  }}
  chain pods {{ type nat hook postrouting priority 100;
    ct status dnat ip daddr 192.0.2.11 snat ip to 192.0.2.1NUMBER
    ip saddr 10.32.0.0/12 ip daddr != 10.32.0.0/12 snat ip to 192.0.2.1NUMBER
    ip6 saddr fd00:32::/32 ip6 daddr != {{ fd00:32::/32, ff00::/8 }} snat ip6 to 2001:db8:f::1NUMBER
  }}
}}"""


def make_cluster(node: str, *policies: Document, guard: HostGuard = NODE_GUARD) -> Cluster:
    """The usual fixture as one node sees it. The nodes have the label `role`."""
    model, fixture = Model(guard=guard, node=node), FIXTURES["base"]
    model.set_pod_networks(POD_NETWORKS)
    nodes = {name: {**one, "labels": {"role": ROLES[name]}} for name, one in fixture["nodes"].items()}
    return Cluster({"fixture": {**fixture, "nodes": nodes}, "policies": policies}, model)


def host_policy(name: str, *rules: Document, role: str = "", namespace: str = HOSTS) -> Document:
    spec = {"podSelector": {"matchLabels": {"role": role}} if role else {}, "ingress": list(rules)}
    return {"metadata": {"name": name, "namespace": namespace}, "spec": spec}


def allow(peer: Document, *ports: int) -> Document:
    return {"from": [peer], "ports": [{"port": port} for port in ports]}


def in_namespace(name: str) -> Document:
    return {"namespaceSelector": {"matchLabels": {NAMESPACE_LABEL: name}}}


def packed(text: str) -> bytes:
    return ip_address(text).packed


@contextlib.contextmanager
def translating(place: Site) -> Iterator[None]:
    """The nodes masquerade their pods, and have Services."""
    for number, namespace in enumerate(place.hosts.values(), 1):
        run(*inside(namespace, "nft", "-f", "-"), stdin=_NAT.replace("NUMBER", str(number)))
    try:
        yield
    finally:
        for namespace in place.hosts.values():
            run(*inside(namespace, "nft", "delete table inet nat_of_node"))
