"""Hosts as the subjects of NetworkPolicies: Kubernetes nodes, or the members of a joined mesh. Sans-IO.

A host is a `Node`. The policies of the namespace `HOSTS` select it by its labels, as if it were a pod there, and filter
only its ingress. It owns no address as a pod would, so the verdicts on pods do not depend on it, and no cluster policy
has it as its subject. Some ports stay open under any policy, so that a mistake can always be corrected.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import Enum

from weave_py.policy.model.objects import NAMESPACE_LABEL, Node, Pod
from weave_py.policy.model.policy import NodePeer, Peer, PodPeer, Policy
from weave_py.policy.model.ranges import merge_ports
from weave_py.policy.model.traffic import Direction, PortRange, Protocol

HOSTS = "weave-hosts"
ESP = 50
# Without VRRP, each keepalived of a control plane would take its virtual address.
VRRP = 112
# The types of ICMP errors, by IP version. Conntrack does not relate those about the tunnel's untracked packets.
ICMP_ERRORS = {4: (3, 11, 12), 6: (1, 2, 3, 4)}
_EGRESS_FAULT = f"egress rules have no effect on nodes: remove Egress from the policy in {HOSTS}"


class Clients(Enum):
    """The clients to which a port stays open."""

    ALL = "everybody"
    UNDERLAY = "the underlay"
    PODS = "pods"
    NODES = "other nodes"


@dataclass(frozen=True, slots=True)
class OpenPorts:
    """Ports that no policy closes to some clients. What is open to any of them is open to other nodes too."""

    clients: Clients
    ports: tuple[PortRange, ...]
    reason: str


@dataclass(frozen=True, slots=True)
class HostGuard:
    """Which packets to a host its policies judge."""

    # A member of a joined mesh judges only what arrives by the bridge, and a node all interfaces.
    is_joined: bool
    open_ports: tuple[OpenPorts, ...]


def _make_ports(protocol: Protocol, *numbers: int) -> tuple[PortRange, ...]:
    return merge_ports(PortRange(protocol, number, number) for number in numbers)


_DNS = _make_ports(Protocol.TCP, 53) + _make_ports(Protocol.UDP, 53)
_MESH = _make_ports(Protocol.TCP, 6783, 6785) + _make_ports(Protocol.UDP, 6783, 6784, 6785)
# These are the ports of Flannel's backends VXLAN and WireGuard.
_FLANNEL = _make_ports(Protocol.UDP, 8472, 51820, 51821)
JOINED = HostGuard(True, (OpenPorts(Clients.ALL, _DNS, "DNS is never filtered"),))


def make_node_guard(kept_open: dict[Clients, tuple[PortRange, ...]], *, has_router: bool = True) -> HostGuard:
    """Return the guard of a Kubernetes node, with the ports that the operator keeps open."""
    fixed = (
        OpenPorts(Clients.ALL, _MESH if has_router else _FLANNEL, "the ports of the pods' network are never filtered"),
        OpenPorts(Clients.ALL, _make_ports(Protocol.UDP, 68, 546), "DHCP replies are never filtered"),
        OpenPorts(Clients.PODS, _DNS, "pods always reach a node's DNS server"),
    )
    chosen = (
        OpenPorts(clients, merge_ports(ports), f"networkPolicy.hostsKeepOpen keeps this port open to {clients.value}")
        for clients, ports in kept_open.items()
    )
    return HostGuard(False, (*fixed, *chosen))


def make_host(node: Node) -> Pod:
    """Return the pod that stands for a node."""
    addresses = tuple(sorted(node.addresses, key=lambda one: (one in node.external_addresses, one)))
    return Pod((HOSTS, node.name), "", "", node.labels, addresses, node.name, True, False, ())


def is_host(pod: Pod | None) -> bool:
    return pod is not None and pod.host_network and pod.key == (HOSTS, pod.node)


def with_host_peers(policy: Policy) -> Policy:
    """Return the same policy, whose peers in the namespace `HOSTS` are hosts."""
    rules = {
        direction: tuple(
            replace(rule, peers=tuple(dict.fromkeys(new for peer in rule.peers for new in _translate_peer(peer))))
            for rule in its
        )
        for direction, its in policy.rules.items()
    }
    has_fault = policy.namespace == HOSTS and Direction.EGRESS in rules and _EGRESS_FAULT not in policy.faults
    return replace(policy, rules=rules, faults=policy.faults + (_EGRESS_FAULT,) * has_fault)


def _translate_peer(peer: Peer) -> Iterator[Peer]:
    """Only a selector that requires the namespace's name selects hosts. Any other would widen existing policies."""
    if not isinstance(peer, PodPeer):
        yield peer
        return
    names = {peer.namespace}
    if peer.namespaces is not None and peer.namespaces.matches({NAMESPACE_LABEL: HOSTS}):
        by_name = (one for one in peer.namespaces.requirements if (one.key, one.operator) == (NAMESPACE_LABEL, "In"))
        names = {name for one in by_name for name in one.values}
    if HOSTS in names:
        yield NodePeer(peer.pods, with_others=True)
    if names != {HOSTS}:
        yield peer
