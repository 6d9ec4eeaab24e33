"""Finds the rule that closes a FORWARD chain, before which our accept rules belong on a Kubernetes node. Sans-IO.

Our rules need a place even where a trace would be unknown. So rules are judged by what they do to *ordinary* packets.
Such a packet has no address, port, mark or other property that a rule names, and exceeds no rate. The *closing rule* is
the first that drops ordinary packets of containers and of an unrelated interface alike. It stands for the policy.

A rule can name what most packets have, as `--mark 0` does, or test something that is not modelled. It then keeps its
place before ours, and `blockages` reports it.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import product
from socket import IPPROTO_ICMPV6, IPPROTO_TCP, IPPROTO_UDP

from weave_py.router.bridge.foreign_rules.model import (
    ESTABLISHED,
    NEW,
    OTHER_INTERFACE,
    Chain,
    Entry,
    Exclusion,
    Rule,
    Traffic,
    Verdict,
)
from weave_py.router.bridge.foreign_rules.tracing import is_predictable, match_exactly, trace_drops, trace_packet

# IPv6 needs ICMP to find a neighbour.
PROTOCOLS = {4: (IPPROTO_TCP, IPPROTO_UDP), 6: (IPPROTO_TCP, IPPROTO_UDP, IPPROTO_ICMPV6)}
# No interface can have this name. It stands for whichever one a rule exempts, as a VPN's kill switch does.
_EXEMPT_INTERFACE = "//"


class ChainEnding:
    """Finds the rules with which a chain logs and drops whatever it has not accepted, for one IP version."""

    def __init__(self, chain: Chain, version: int, bridge: str) -> None:
        self._chain, self._bridge = chain, bridge
        self._new = Traffic(version, state=NEW, input=OTHER_INTERFACE, output=OTHER_INTERFACE)
        self._unrelated = [self._new._replace(protocol=protocol) for protocol in PROTOCOLS[version]]
        directions = ((bridge, bridge), (bridge, OTHER_INTERFACE), (OTHER_INTERFACE, bridge))
        self._ordinary = [
            Traffic(version, protocol, state, input=one, output=other)
            for protocol, state, (one, other) in product(PROTOCOLS[version], (NEW, ESTABLISHED), directions)
        ]

    def find_closing(self, entries: Sequence[Entry]) -> int:
        """Return the index of the closing rule or the number of entries, less the rules that log what is dropped."""
        unaccepted = self._ordinary
        tcp_and_udp = [self._new._replace(protocol=protocol) for protocol in (IPPROTO_TCP, IPPROTO_UDP)]
        for index, entry in enumerate(entries):
            traces = {packet: trace_packet(self._chain, packet, [entry], match_ordinary) for packet in unaccepted}
            dropped = [packet for packet, trace in traces.items() if trace.is_dropped]
            # Other protocols reach a rule that drops everything, even if all ordinary packets were accepted before.
            if self._drops_on(entry, self._bridge, *tcp_and_udp):
                dropped = self._ordinary
            if any(self._drops_on(entry, _EXEMPT_INTERFACE, packet) for packet in dropped):
                return self.find_final_logging(entries[:index])
            unaccepted = [packet for packet, trace in traces.items() if trace.is_dropped or trace.position > 0]
        return self.find_final_logging(entries) if self._chain.policy.verdict is Verdict.DROP else len(entries)

    def find_final_logging(self, entries: Sequence[Entry]) -> int:
        """Return where the last entries begin that only log: they would report containers' packets as dropped."""
        start = len(entries)
        for index in reversed(range(start)):
            rules = list(self._list_rules(entries[index], set()))
            decides = any(rule.alters or rule.verdict in (Verdict.ACCEPT, Verdict.DROP) for rule in rules)
            if decides or not any(map(self._matches_unrelated, entries[index])):
                break
            if any(rule.logs and self._matches_unrelated(rule) for rule in rules):
                start = index
        return start

    def drops_selectively(self, entry: Entry) -> bool:
        """Return whether an entry may drop new connections of containers, and unlike a policy has a condition."""
        rules = [
            rule
            for rule in self._list_rules(entry, set())
            if self._may_drop([rule]) or (rule.verdict is Verdict.RETURN and not rule.jump)
        ]
        is_unconditional = all(not rule.excepts_interface and not rule.per_packet for rule in rules) and all(
            condition(self._new) for rule in rules for condition in rule.conditions
        )
        return self._may_drop(entry) and not is_unconditional

    def _may_drop(self, entry: Entry) -> bool:
        return any(rule.verdict is Verdict.DROP for rule in self._list_rules(entry, set()))

    def _matches_unrelated(self, rule: Rule) -> bool:
        return any(match_ordinary(rule, packet) for packet in self._unrelated)

    def _list_rules(self, rules: Iterable[Rule], seen: set[str]) -> Iterator[Rule]:
        """Yield the rules, and those below them, that any new connection of a container may match."""
        sides = self._new._replace(input=self._bridge, output=None), self._new._replace(input=None, output=self._bridge)
        for rule in rules:
            if any(match_exactly(rule, side) is not False for side in sides):
                yield rule
                if rule.jump and rule.jump not in seen:
                    seen.add(rule.jump)
                    yield from self._list_rules(self._chain.read_chain(rule.jump), seen)

    def _drops_on(self, entry: Entry, interface: str, *packets: Traffic) -> bool:
        moved = (packet._replace(input=interface, output=interface) for packet in packets)
        return bool(trace_drops(self._chain, moved, [entry], match_ordinary))


def match_ordinary(rule: Rule, packet: Traffic) -> bool:
    """Return whether an ordinary packet matches. It meets exclusions, but we rely on no accept that has one."""
    if not is_predictable(rule, packet) or (rule.excepts_interface and packet.input == _EXEMPT_INTERFACE):
        return False
    may_assume = rule.verdict is not Verdict.ACCEPT
    return all(
        (may_assume and isinstance(condition, Exclusion)) if (result := condition(packet)) is None else result
        for condition in rule.conditions
    )
