"""Decides which rules of a ruleset judge the packets of a cached flow one by one. Sans-IO.

The flow cache repeats the verdict on one packet for its whole flow. That is right for a rule that tests only what all
those packets share, such as addresses, ports and conntrack's state. It is wrong for one that tests a length, a payload
or a rate, if such packets can reach the rule and its result matters. The chains are therefore walked once for each kind
of cached traffic. A condition that cannot be decided may hold, and a test that is not known differs between packets.
"""

import socket
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import product
from typing import NamedTuple

# Conntrack's states, as both nftables and xtables encode them.
ESTABLISHED, NEW = 2, 8
# The flags of a cached TCP segment: ACK, with any of PSH, URG, ECE and CWR.
_CACHED_FLAGS = tuple(sum(flags, 0x10) for flags in product((0, 0x08), (0, 0x20), (0, 0x40), (0, 0x80)))


class Traffic(NamedTuple):
    """A kind of cached packets. `port` is the destination's, and `interface` the one in and out; None is any."""

    protocol: int
    state: int
    port: int | None = None
    interface: str | None = None


# Returns whether traffic matches, or None if some of its flows may.
Condition = Callable[[Traffic], bool | None]


class Verdict(Enum):
    CONTINUE = auto()
    RETURN = auto()
    # Such as accept and drop.
    FINAL = auto()


@dataclass(slots=True)
class Rule:
    """`per_packet` names what it tests or does for each packet. `alters` packets or marks; `counts` or logs them."""

    name: str
    conditions: list[Condition] = field(default_factory=list)
    per_packet: str = ""
    verdict: Verdict = Verdict.CONTINUE
    jump: str = ""
    alters: bool = False
    counts: bool = False

    def require(self, attribute: str, test: Callable[..., bool]) -> None:
        """Add a condition on a field of `Traffic`."""
        self.conditions.append(lambda traffic: None if (value := getattr(traffic, attribute)) is None else test(value))

    def require_unknown(self) -> None:
        """Add a condition on something else that the packets of a flow share."""
        self.conditions.append(lambda _: None)

    def require_flags(self, test: Callable[[int], bool]) -> None:
        """Add a condition on the flags of TCP."""
        results = set(map(test, _CACHED_FLAGS))
        if len(results) > 1:
            self.per_packet = self.per_packet or "TCP flags"
        self.conditions.append(lambda traffic: traffic.protocol == socket.IPPROTO_TCP and any(results))


class Findings(NamedTuple):
    """The names of the rules that judge single packets, and of those that only count or log them."""

    judging: frozenset[str] = frozenset()
    counting: frozenset[str] = frozenset()

    def merge(self, other: "Findings") -> "Findings":
        return Findings(self.judging | other.judging, self.counting | other.counting)


class _Outcome(NamedTuple):
    findings: Findings = Findings()
    has_effect: bool = False
    is_final: bool = False


def examine_chains(entries: Iterable[str], read_chain: Callable[[str], Sequence[Rule]], traffic: Traffic) -> Findings:
    """Return the rules of one table that this traffic can reach from the chains `entries`."""
    outcomes: dict[str, _Outcome] = {}

    def walk_chain(chain: str) -> _Outcome:
        if chain not in outcomes:
            # The kernel refuses loops, but a ruleset can change while it is read.
            outcomes[chain] = _Outcome()
            outcomes[chain] = _walk_rules(read_chain(chain), walk_chain, traffic)
        return outcomes[chain]

    findings = Findings()
    for entry in entries:
        findings = findings.merge(walk_chain(entry).findings)
    return findings


def _walk_rules(rules: Iterable[Rule], walk_chain: Callable[[str], _Outcome], traffic: Traffic) -> _Outcome:
    judging: set[str] = set()
    counting: set[str] = set()
    has_effect = may_return = is_final = False
    for rule in rules:
        results = {condition(traffic) for condition in rule.conditions}
        if False in results:
            continue
        inner = walk_chain(rule.jump) if rule.jump else _Outcome()
        judging |= inner.findings.judging
        counting |= inner.findings.counting
        matters = rule.alters or rule.verdict is not Verdict.CONTINUE or inner.has_effect
        if rule.per_packet and matters:
            judging.add(f"{rule.name} ({rule.per_packet})")
        elif rule.counts and not (matters or rule.per_packet or rule.jump):
            counting.add(rule.name)
        has_effect |= rule.alters or rule.verdict is Verdict.FINAL or inner.has_effect
        ends = rule.verdict is Verdict.FINAL or inner.is_final
        may_return |= rule.verdict is Verdict.RETURN and not ends
        if None not in results and not rule.per_packet and (ends or rule.verdict is Verdict.RETURN):
            is_final = ends and not may_return
            break
    return _Outcome(Findings(frozenset(judging), frozenset(counting)), has_effect, is_final)
