"""Evaluates a plan for a packet in plain Python, as the kernel would.

`weave npc explain` uses it to show what the loaded rules do. The result must equal the verdict that
`weave_py.npc.model.verdict` derives from the model.
"""

from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import ip_address, ip_network

from weave_py.npc.compiler.plan import (
    Accept,
    Chain,
    Drop,
    Established,
    Field,
    FromOwnNode,
    Hook,
    Icmp6Types,
    InInterface,
    InSet,
    Jump,
    Match,
    Plan,
    PortsIn,
    RangeSet,
    Rule,
    Vmap,
    element,
)
from weave_py.npc.model.verdict import ICMP6, Connection

_ORDER = {Hook.PREROUTING: 0, Hook.FORWARD: 1, Hook.POSTROUTING: 2}
_SOURCES = {Field.SOURCE4: 4, Field.SOURCE6: 16}
_DESTINATIONS = {Field.DESTINATION4: 4, Field.DESTINATION6: 16}


@dataclass(frozen=True, slots=True)
class SimulatedPacket:
    """A packet that traverses the node's netfilter hooks."""

    connection: Connection
    established: bool = False
    from_own_node: bool = False
    interface: str = ""


@dataclass(frozen=True, slots=True)
class Step:
    """A matching rule: its chain and its index in that chain."""

    chain: str
    rule: int


@dataclass(frozen=True, slots=True)
class Trace:
    """The result for a packet, and every matching rule in order."""

    accepted: bool
    steps: tuple[Step, ...]


def trace_packet(plan: Plan, packet: SimulatedPacket) -> Trace:
    """Evaluate all base chains in the order in which the packet passes them."""
    bases = sorted(
        (_ORDER[chain.base.hook], chain.base.priority, chain.name) for chain in plan.chains.values() if chain.base
    )
    steps: list[Step] = []
    for _, _, name in bases:
        if _evaluate_chain(plan, plan.chains[name], packet, steps) is False:
            return Trace(False, tuple(steps))
    return Trace(True, tuple(steps))


def _evaluate_chain(plan: Plan, chain: Chain, packet: SimulatedPacket, steps: list[Step]) -> bool | None:
    """Whether a chain accepts; None if the packet reaches its end."""
    for number, rule in enumerate(chain.rules):
        if not all(_evaluate_match(plan, match, packet) for match in rule.matches):
            continue
        steps.append(Step(chain.name, number))
        for verdict, continues in _run_actions(plan, rule, packet, steps):
            if verdict is not None or not continues:
                return verdict
    return None


def _run_actions(
    plan: Plan, rule: Rule, packet: SimulatedPacket, steps: list[Step]
) -> Iterator[tuple[bool | None, bool]]:
    """Yield each action's verdict, and whether evaluation continues in this chain."""
    for action in rule.actions:
        if isinstance(action, Accept | Drop):
            yield isinstance(action, Accept), False
        elif isinstance(action, Jump):
            yield _evaluate_chain(plan, plan.chains[action.chain], packet, steps), True
        elif isinstance(action, Vmap):
            chain = plan.maps[action.name].chains.get(_extract_field(action.field, packet.connection) or b"")
            if chain is not None:
                yield _evaluate_chain(plan, plan.chains[chain], packet, steps), False


def _extract_field(field: Field, connection: Connection) -> bytes | None:
    """The bytes of a field; None if the packet does not have it."""
    if field in _SOURCES:
        return connection.source if len(connection.source) == _SOURCES[field] else None
    if field in _DESTINATIONS:
        return connection.destination if len(connection.destination) == _DESTINATIONS[field] else None
    if field is Field.PROTOCOL:
        return bytes((connection.protocol,))
    return connection.port.to_bytes(2, "big")


def _evaluate_match(plan: Plan, match: Match, packet: SimulatedPacket) -> bool:
    connection = packet.connection
    if isinstance(match, InSet):
        parts = [_extract_field(field, connection) for field in match.fields]
        known = [part for part in parts if part is not None]
        return len(known) == len(parts) and _in_set(plan, match.name, element(*known)) != match.negate
    if isinstance(match, PortsIn):
        return any(
            ports.protocol == connection.protocol and ports.first <= connection.port <= ports.last
            for ports in match.ranges
        )
    if isinstance(match, Icmp6Types):
        kind = connection.icmp_type
        return connection.protocol == ICMP6 and any(first <= kind <= last for first, last in match.ranges)
    if isinstance(match, InInterface):
        return packet.interface == match.name
    if isinstance(match, Established):
        return packet.established
    if isinstance(match, FromOwnNode):
        return packet.from_own_node
    return ip_address(connection.destination) in ip_network(match.network)


def _in_set(plan: Plan, name: str, key: bytes) -> bool:
    planned_set = plan.sets[name]
    if isinstance(planned_set, RangeSet):
        position = bisect_right(planned_set.ranges, key, key=lambda span: span[0]) - 1
        return position >= 0 and key <= planned_set.ranges[position][1]
    return key in planned_set.elements
