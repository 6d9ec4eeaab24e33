"""The part of the table that does not depend on policies: base chains, exemptions, maps of isolated addresses."""

from collections.abc import Iterator
from dataclasses import dataclass

from weave_py.npc.compiler.plan import (
    Accept,
    Base,
    Chain,
    Count,
    Direction,
    Drop,
    ElementSet,
    Established,
    Field,
    FromOwnNode,
    Hook,
    Icmp6Types,
    InInterface,
    InSet,
    Key,
    Log,
    Rule,
    ToNetwork,
    VerdictMap,
    Vmap,
)
from weave_py.npc.model.ranges import Network
from weave_py.npc.model.verdict import ICMP6_EXEMPT, MULTICAST

# The map of isolated addresses for each direction, by length of address.
ISOLATED = {
    Direction.INGRESS: {4: "in4", 16: "in6"},
    Direction.EGRESS: {4: "eg4", 16: "eg6"},
}
SELF = {4: "self4", 16: "self6"}
# Sets of the addresses of pods and nodes, and the counter of packets dropped because their target is in none of them.
KNOWN = {4: "known4", 16: "known6"}
UNKNOWN = "unknown"
_OWN_ADDRESS = {
    Direction.INGRESS: {4: Field.DESTINATION4, 16: Field.DESTINATION6},
    Direction.EGRESS: {4: Field.SOURCE4, 16: Field.SOURCE6},
}
_BOTH_ADDRESSES = {4: (Field.SOURCE4, Field.DESTINATION4), 16: (Field.SOURCE6, Field.DESTINATION6)}
_PRIORITIES = {
    Hook.FORWARD: {Direction.EGRESS: -5, Direction.INGRESS: -4},
    Hook.POSTROUTING: {Direction.EGRESS: 94, Direction.INGRESS: 95},
}
_CHAINS = {Direction.INGRESS: "ingress", Direction.EGRESS: "egress"}
# Before connection tracking, so that forged packets create no connection.
_BEFORE_TRACKING = -300


@dataclass(frozen=True, slots=True)
class Options:
    """How a node attaches its table. `hook` is FORWARD, or POSTROUTING if kube-proxy uses IPVS.

    Packets to addresses of the networks `closed` that belong to no pod or node are dropped.
    """

    hook: Hook = Hook.FORWARD
    bridge: str = "weave"
    multicast: bool = True
    closed: tuple[Network, ...] = ()


def maps() -> Iterator[VerdictMap]:
    """The maps of isolated addresses, empty."""
    for names in ISOLATED.values():
        yield VerdictMap(names[4], Key.ADDRESS4)
        yield VerdictMap(names[16], Key.ADDRESS6)


def sets(options: Options) -> Iterator[ElementSet]:
    """The sets of pods that reach themselves and, if needed, of known addresses; empty."""
    yield ElementSet(SELF[4], Key.ADDRESS4_ADDRESS4)
    yield ElementSet(SELF[16], Key.ADDRESS6_ADDRESS6)
    if options.closed:
        yield ElementSet(KNOWN[4], Key.ADDRESS4)
        yield ElementSet(KNOWN[16], Key.ADDRESS6)


def counters(options: Options) -> Iterator[str]:
    """The counters that belong to no class."""
    if options.closed:
        yield UNKNOWN


def chains(options: Options) -> Iterator[Chain]:
    """The base chains. Egress comes first; packets that it accepts still pass ingress."""
    for direction, name in _CHAINS.items():
        base = Base(options.hook, _PRIORITIES[options.hook][direction])
        yield Chain(name, tuple(_rules(direction, options)), base)
    if options.hook is Hook.POSTROUTING:
        # At POSTROUTING this node's packets are recognised by their source address, which a pod could forge.
        forged = Rule((InInterface(options.bridge), FromOwnNode()), (Drop(),), "forged source")
        yield Chain("forged", (forged,), Base(Hook.PREROUTING, _BEFORE_TRACKING))


def _rules(direction: Direction, options: Options) -> Iterator[Rule]:
    accept = (Accept(),)
    yield Rule((Established(),), accept)
    if options.hook is Hook.POSTROUTING:
        yield Rule((FromOwnNode(),), accept, "own node")
    yield Rule((Icmp6Types(ICMP6_EXEMPT),), accept, "neighbour discovery")
    if options.multicast:
        for group in MULTICAST:
            yield Rule((ToNetwork(group),), accept, "multicast")
    for size, name in SELF.items():
        yield Rule((InSet(_BOTH_ADDRESSES[size], name),), accept, "pods reach themselves")
    for size, name in ISOLATED[direction].items():
        yield Rule((), (Vmap(_OWN_ADDRESS[direction][size], name),))
    if direction is Direction.INGRESS:
        for network in options.closed:
            yield from _closed(network)


def _closed(network: Network) -> Iterator[Rule]:
    size = network.max_prefixlen // 8
    nobody = InSet((_OWN_ADDRESS[Direction.INGRESS][size],), KNOWN[size], negate=True)
    matches = (ToNetwork(str(network)), nobody)
    noted = (Count(UNKNOWN), Log(f"wnpc:{Direction.INGRESS.value}:{UNKNOWN}"))
    yield Rule(matches, noted, "nobody's address")
    yield Rule(matches, (Drop(),))
