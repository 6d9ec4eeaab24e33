"""Compiles a policy, for one direction, into the rules of its chain: one for each way in which a connection can match.

Ingress compares the source with the peers, egress the destination; ports are always the destination's. A rule without
peers and ports accepts both address families and all protocols.
"""

from collections.abc import Callable, Iterator

from weave_py.npc.compiler.plan import Accept, Direction, Field, InSet, Match, PortsIn, Rule
from weave_py.npc.compiler.pod_sets import Blocks, Identity, PortNames
from weave_py.npc.model.policy import BlockPeer, PodPeer, Policy, PolicyRule
from weave_py.npc.model.ranges import spans

_PEER = {
    Direction.INGRESS: {4: Field.SOURCE4, 16: Field.SOURCE6},
    Direction.EGRESS: {4: Field.DESTINATION4, 16: Field.DESTINATION6},
}
_DESTINATION = {4: Field.DESTINATION4, 16: Field.DESTINATION6}
_VERSIONS = {4: 4, 16: 6}

# Gives the name of a set for addresses of a length.
SetName = Callable[[Identity, int], str]
# Matches, and the length of addresses to which they apply; None for any.
_Condition = tuple[tuple[Match, ...], int | None]


def compile_rules(policy: Policy, direction: Direction, name: SetName) -> tuple[Rule, ...]:
    """The rules of the policy's chain. Names of the sets that they need come from `name`."""
    return tuple(
        Rule(matches, (Accept(),), f"{policy}#{number}")
        for number, rule in enumerate(policy.rules.get(direction, ()))
        for matches in _ways(rule, direction, name)
    )


def _ways(rule: PolicyRule, direction: Direction, name: SetName) -> Iterator[tuple[Match, ...]]:
    ports = list(_ports(rule, direction, name))
    for peer, peer_size in _peers(rule, direction, name):
        for port, port_size in ports:
            if peer_size is None or port_size is None or peer_size == port_size:
                yield (*peer, *port)


def _peers(rule: PolicyRule, direction: Direction, name: SetName) -> Iterator[_Condition]:
    if not rule.peers:
        yield (), None
        return
    pods = dict.fromkeys(each for each in rule.peers if isinstance(each, PodPeer))
    for size, peer_field in _PEER[direction].items():
        identities: list[Identity] = [*pods, *_blocks(rule, size)]
        for identity in identities:
            yield (InSet((peer_field,), name(identity, size)),), size


def _blocks(rule: PolicyRule, size: int) -> Iterator[Blocks]:
    """All address blocks of one family, joined."""
    listed = [each for each in rule.peers if isinstance(each, BlockPeer) and each.network.version == _VERSIONS[size]]
    if ranges := spans((each.network, each.exceptions) for each in listed):
        yield Blocks(size, ranges)


def _ports(rule: PolicyRule, direction: Direction, name: SetName) -> Iterator[_Condition]:
    if rule.portless:
        yield (), None
    if rule.ports:
        yield (PortsIn(rule.ports),), None
    if rule.named:
        identity = PortNames(direction is Direction.INGRESS, rule.named)
        for size, address in _DESTINATION.items():
            yield (InSet((address, Field.PROTOCOL, Field.PORT), name(identity, size)),), size
