"""How egress rules apply to multicast and broadcast, whose destination is a group of pods.

Each pod's copy is judged like a datagram to that pod, by the receiver's node. A block that names the group matches
all its copies.

The sender's node first judges the datagram itself, and cannot know who has joined a group. So a rule that might allow
a datagram to some pod also matches the *chosen* groups, which reach only those who join them. Broadcast and the groups
that every kernel joins also reach hosts that judge no copies, and therefore need a rule that includes their address.
"""

from ipaddress import ip_network

from weave_py.policy.model.policy import IpBlockPeer, Peer, PodPeer, PolicyRule
from weave_py.policy.model.ranges import merge_ports
from weave_py.policy.model.traffic import ALL_PORTS, PortRange, Protocol

MULTICAST = ("224.0.0.0/4", "ff00::/8")
IGMP = 2
# Every kernel joins the groups of all hosts, and the solicited-node groups (RFC 1112, RFC 4291).
_CHOSEN_GROUPS = tuple(
    IpBlockPeer(ip_network(groups), tuple(map(ip_network, unchosen)))
    for groups, unchosen in zip(MULTICAST, (("224.0.0.1/32",), ("ff02::1/128", "ff02::1:ff00:0/104")), strict=True)
)


def is_chosen_group(address: bytes) -> bool:
    return address[0] >= 224 and any(address in groups for groups in _CHOSEN_GROUPS)


def names_group(peer: Peer) -> bool:
    """Whether a peer is a block of multicast groups, or a single address that can be a broadcast address."""
    if not isinstance(peer, IpBlockPeer):
        return False
    network = peer.network
    return network.is_multicast or (network.max_prefixlen == network.prefixlen == 32 and network[0].packed[3] == 255)


def derive_group_rule(rule: PolicyRule) -> PolicyRule | None:
    """Return what an egress rule that does not deny matches in addition: its datagrams, sent to the chosen groups."""
    has_pods = any(isinstance(peer, PodPeer | IpBlockPeer) and not names_group(peer) for peer in rule.peers)
    if not (has_pods if rule.peers else rule.named):
        return None
    # Only the receiver gives a named port its number.
    spans = (*rule.ports, *(PortRange(port.protocol, *ALL_PORTS) for port in rule.named))
    ports = merge_ports(span for span in spans if span.protocol is Protocol.UDP)
    return PolicyRule(_CHOSEN_GROUPS, ports, ()) if ports or rule.portless else None
