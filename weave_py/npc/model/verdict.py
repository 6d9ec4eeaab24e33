"""Decides from the model alone whether a connection is allowed: the basis of `explain`, and the rules' reference.

If policies isolate the source for egress, one of their egress rules must match. Likewise, if policies isolate the
destination for ingress, one of their ingress rules must match. Both ends are evaluated, even on different nodes.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from ipaddress import ip_address

from weave_py.npc.model.cluster import Model
from weave_py.npc.model.objects import Pod
from weave_py.npc.model.policy import IpBlockPeer, NamedPort, Peer, Policy
from weave_py.npc.model.ranges import Network
from weave_py.npc.model.traffic import Direction, PortRange

ICMP, ICMP6 = 1, 58
# The ICMPv6 types of MLD, router discovery and neighbour discovery. Without them a pod cannot resolve any neighbour.
ICMP6_EXEMPT = ((130, 137), (143, 143))
MULTICAST = ("224.0.0.0/4", "ff00::/8")


@dataclass(frozen=True, slots=True)
class Connection:
    """The first packet of a connection. Addresses are in network byte order, after the DNAT of Services.

    `port` is the destination port, or 0 for a protocol without ports. `icmp_type` applies to ICMPv6.
    """

    source: bytes
    destination: bytes
    protocol: int
    port: int = 0
    icmp_type: int = 128


class Exemption(Enum):
    """Why a connection passes without any policy."""

    SELF = "a pod reaches itself"
    OWN_NODE = "a pod and its own node reach each other"
    MULTICAST = "multicast is allowed"
    DISCOVERY = "neighbour discovery and multicast listening are never filtered"


@dataclass(frozen=True, slots=True)
class RuleMatch:
    """The rule that allows a connection: its index in the policy, and its matching peer and port (None: any)."""

    policy: Policy
    rule: int
    peer: Peer | None
    port: PortRange | NamedPort | None


@dataclass(frozen=True, slots=True)
class Side:
    """The verdict at one end: its pod, the policies that isolate the pod in this direction, and the allowing rule."""

    direction: Direction
    pod: Pod | None
    policies: tuple[Policy, ...]
    match: RuleMatch | None

    @property
    def allowed(self) -> bool:
        return not self.policies or self.match is not None


@dataclass(frozen=True, slots=True)
class Verdict:
    """The verdict on a connection. Both ends are evaluated, even if the first one denies or the connection is exempt.

    `closed` is set if the destination is an unknown address that pods may not reach.
    """

    exemption: Exemption | None
    egress: Side
    ingress: Side
    closed: bool = False

    @property
    def allowed(self) -> bool:
        return self.exemption is not None or (self.egress.allowed and self.ingress.allowed and not self.closed)


def judge(model: Model, connection: Connection, *, multicast: bool = True, closed: tuple[Network, ...] = ()) -> Verdict:
    """Evaluate the policies for a connection. With `multicast`, multicast is exempt.

    Connections to unknown addresses in the `closed` networks are denied. Those from a node are not, since the node may
    run a container with that address.
    """
    source, destination = model.owner(connection.source), model.owner(connection.destination)
    return Verdict(
        _find_exemption(model, connection, source, destination, multicast),
        _evaluate_side(model, Direction.EGRESS, connection, source, destination),
        _evaluate_side(model, Direction.INGRESS, connection, destination, source),
        destination is None and _is_closed_destination(model, connection, closed),
    )


def _is_closed_destination(model: Model, connection: Connection, closed: tuple[Network, ...]) -> bool:
    ip = ip_address(connection.destination)
    if not any(ip in network for network in closed):
        return False
    return not model.node_of(connection.destination) and not model.node_of(connection.source)


def _find_exemption(
    model: Model, connection: Connection, source: Pod | None, destination: Pod | None, multicast: bool
) -> Exemption | None:
    if connection.protocol == ICMP6 and any(first <= connection.icmp_type <= last for first, last in ICMP6_EXEMPT):
        return Exemption.DISCOVERY
    if multicast and ip_address(connection.destination).is_multicast:
        return Exemption.MULTICAST
    if source is not None and connection.source == connection.destination:
        return Exemption.SELF
    for pod, other in ((source, connection.destination), (destination, connection.source)):
        if pod is not None and pod.node and model.node_of(other) == pod.node:
            return Exemption.OWN_NODE
    return None


def _evaluate_side(
    model: Model, direction: Direction, connection: Connection, own: Pod | None, other: Pod | None
) -> Side:
    selecting = () if own is None else model.policies_selecting(own)
    policies = tuple(policy for policy in selecting if direction in policy.rules)
    match = next(_find_matches(model, direction, policies, connection, other), None)
    return Side(direction, own, policies, match)


def _find_matches(
    model: Model, direction: Direction, policies: tuple[Policy, ...], connection: Connection, other: Pod | None
) -> Iterator[RuleMatch]:
    address = connection.source if direction is Direction.INGRESS else connection.destination
    destination = model.owner(connection.destination)
    for policy in policies:
        for number, rule in enumerate(policy.rules[direction]):
            peer = next((entry for entry in rule.peers if peer_matches(model, entry, address, other)), None)
            ports: tuple[PortRange | NamedPort, ...] = (*rule.ports, *rule.named)
            port = next((entry for entry in ports if port_matches(entry, connection, destination)), None)
            if (peer is not None or not rule.peers) and (port is not None or rule.portless):
                yield RuleMatch(policy, number, peer, port)


def peer_matches(model: Model, peer: Peer, address: bytes, pod: Pod | None) -> bool:
    """Whether an address, or the pod that owns it, is one of the peers."""
    if isinstance(peer, IpBlockPeer):
        ip = ip_address(address)
        return ip in peer.network and not any(ip in excepted for excepted in peer.exceptions)
    return pod is not None and model.is_peer(peer, pod)


def port_matches(entry: PortRange | NamedPort, connection: Connection, destination: Pod | None) -> bool:
    """Whether the destination port matches the entry; a name is looked up in the destination pod."""
    if connection.protocol != entry.protocol:
        return False
    if isinstance(entry, PortRange):
        return entry.first <= connection.port <= entry.last
    return destination is not None and destination.port_number(entry) == connection.port
