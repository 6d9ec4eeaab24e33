"""Compiles one direction of a policy into the rules of its chain, one rule for each combination of peer and ports.

Ingress rules compare the source address with the peers, and egress rules the destination address. Ports are always
destination ports. A rule without peers and ports accepts both address families and all protocols.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import groupby, islice

from weave_py.policy.compiler.base_chains import make_accept
from weave_py.policy.compiler.plan import Field, FromNetwork, IcmpType, InSet, Match, PortsIn, Rule, ToNetwork
from weave_py.policy.compiler.pod_sets import IpBlocks, NamedPorts, SetIdentity
from weave_py.policy.model.multicast import derive_group_rule
from weave_py.policy.model.policy import IpBlockPeer, NamePeer, NodePeer, PodPeer, Policy, PolicyRule
from weave_py.policy.model.ranges import Network, merge_ip_blocks
from weave_py.policy.model.selector import EVERYTHING
from weave_py.policy.model.traffic import ECHO_REQUESTS, Direction
from weave_py.policy.names.patterns import make_set_name

_PEER = {
    Direction.INGRESS: {4: Field.SOURCE4, 16: Field.SOURCE6},
    Direction.EGRESS: {4: Field.DESTINATION4, 16: Field.DESTINATION6},
}
_DESTINATION = {4: Field.DESTINATION4, 16: Field.DESTINATION6}
_VERSIONS = {4: 4, 16: 6}
# A range takes two of the 128 expressions that a rule may have.
_MAX_INLINE_RANGES = 32
_KNOWN_PEERS = (PodPeer(None, EVERYTHING, EVERYTHING), NodePeer(EVERYTHING))

# Returns the name of the set with this content, for addresses of this size in bytes.
SetName = Callable[[SetIdentity, int], str]
# Matches, and the address size to which they apply; None for both address families.
_Condition = tuple[tuple[Match, ...], int | None]


def compile_rules(policy: Policy, direction: Direction, set_name: SetName) -> tuple[Rule, ...]:
    """Compile the rules of the policy's chain. `set_name` provides the sets that they need."""
    return tuple(
        Rule(matches, (make_accept(direction),), f"{policy}#{policy.label_rule(direction, number)}")
        for number, rule in enumerate(policy.rules.get(direction, ()))
        for traffic in list_allowed_traffic(rule, direction)
        for matches in combine_conditions(traffic, direction, set_name)
    )


def list_allowed_traffic(rule: PolicyRule, direction: Direction) -> Iterator[PolicyRule]:
    """Yield what a rule that does not deny matches on its subject's node."""
    yield rule
    if direction is Direction.EGRESS and (to_groups := derive_group_rule(rule)):
        yield to_groups


def combine_conditions(rule: PolicyRule, direction: Direction, set_name: SetName) -> Iterator[tuple[Match, ...]]:
    """Combine each peer with each port condition of the same address family."""
    ports = list(_port_conditions(rule, direction, set_name))
    for peer, peer_size in _peer_conditions(rule, direction, set_name):
        for port, port_size in ports:
            if peer_size is None or port_size is None or peer_size == port_size:
                yield (*peer, *port)


def combine_cluster_conditions(rule: PolicyRule, direction: Direction, set_name: SetName) -> Iterator[_Condition]:
    """Combine the peers and ports of a cluster policy's rule.

    The port comes first, since the rules are indexed by it. Ports, and a single network of a family, are compared
    without a set: the kernel searches a list of all sets for each rule that it adds.
    """
    peers = list(_cluster_peer_conditions(rule, direction, set_name))
    for port, port_size in _port_conditions(rule, direction, set_name):
        for peer, peer_size in peers:
            if peer_size is None or port_size is None or peer_size == port_size:
                yield (*port, *peer), peer_size or port_size


def combine_unknown_conditions(
    traffic: PolicyRule, direction: Direction, networks: Sequence[Network], set_name: SetName
) -> Iterator[_Condition]:
    """Match the ports of `traffic`, and a peer in the pods' `networks` that is neither a known pod nor a node."""
    for network in networks:
        size = network.max_prefixlen // 8
        in_network = (FromNetwork if direction is Direction.INGRESS else ToNetwork)(str(network))
        unknown = [InSet((_PEER[direction][size],), set_name(known, size), negate=True) for known in _KNOWN_PEERS]
        for port, port_size in _port_conditions(traffic, direction, set_name):
            if port_size in (None, size):
                yield (*port, in_network, *unknown), size


def _cluster_peer_conditions(rule: PolicyRule, direction: Direction, set_name: SetName) -> Iterator[_Condition]:
    blocks = [peer for peer in rule.peers if isinstance(peer, IpBlockPeer)]
    versions = [block.network.version for block in blocks]
    single = [block for block in blocks if versions.count(block.network.version) == 1 and not block.exceptions]
    for block in single:
        yield (ToNetwork(str(block.network)),), block.network.max_prefixlen // 8
    others = tuple(peer for peer in rule.peers if peer not in single)
    if others or not single:
        yield from _peer_conditions(replace(rule, peers=others) if single else rule, direction, set_name)


def _peer_conditions(rule: PolicyRule, direction: Direction, set_name: SetName) -> Iterator[_Condition]:
    if not rule.peers:
        yield (), None
        return
    selected = dict.fromkeys(peer for peer in rule.peers if isinstance(peer, PodPeer | NodePeer))
    patterns = dict.fromkeys(peer.pattern for peer in rule.peers if isinstance(peer, NamePeer))
    for size, peer_field in _PEER[direction].items():
        identities: list[SetIdentity] = [*selected, *_merge_blocks(rule, size)]
        for identity in identities:
            yield (InSet((peer_field,), set_name(identity, size)),), size
        for pattern in patterns:
            yield (InSet((peer_field,), make_set_name(pattern, size)),), size


def _merge_blocks(rule: PolicyRule, size: int) -> Iterator[IpBlocks]:
    """The union of the rule's ipBlocks of one address family."""
    blocks = [peer for peer in rule.peers if isinstance(peer, IpBlockPeer) and peer.network.version == _VERSIONS[size]]
    if ranges := merge_ip_blocks((block.network, block.exceptions) for block in blocks):
        yield IpBlocks(size, ranges)


def _port_conditions(rule: PolicyRule, direction: Direction, set_name: SetName) -> Iterator[_Condition]:
    if rule.portless:
        yield (), None
    for _, group in groupby(rule.ports, lambda ports: ports.protocol):
        while ranges := tuple(islice(group, _MAX_INLINE_RANGES)):
            yield (PortsIn(ranges),), None
    if rule.allows_ping:
        yield from (((IcmpType(version, ECHO_REQUESTS[version]),), size) for size, version in _VERSIONS.items())
    if rule.named:
        identity = NamedPorts(direction is Direction.INGRESS, rule.named)
        for size, address in _DESTINATION.items():
            yield (InSet((address, Field.PROTOCOL, Field.PORT), set_name(identity, size)),), size
