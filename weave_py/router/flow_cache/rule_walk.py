"""Decides which rules of a ruleset judge the packets of a cached flow one by one. Sans-IO.

The flow cache repeats the verdict on one packet for its whole flow. That is right for a rule that tests only what all
those packets share, such as addresses, ports and conntrack's state. It is wrong for one that tests a length, a payload
or a rate, if such packets can reach the rule and its result matters. The chains are therefore walked once for each kind
of cached traffic. A condition that cannot be decided may hold, and a test that is not known differs between packets.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from weave_py.router.bridge.foreign_rules.model import RATE_LIMITS, Rule, Traffic, Verdict


class Findings(NamedTuple):
    """The names of the rules that cached packets would miss."""

    judging: frozenset[str] = frozenset()  # these judge single packets
    counting: frozenset[str] = frozenset()  # these only count or log them
    # These may keep the checkpoints of a TCP connection from its conntrack entry.
    diverting: frozenset[str] = frozenset()

    def merge(self, other: Findings) -> Findings:
        return Findings(*map(frozenset.union, self, other, strict=True))


@dataclass(slots=True, eq=False, repr=False)
class _Outcome:
    """What a chain may do."""

    judging: set[str] = field(default_factory=set)
    counting: set[str] = field(default_factory=set)
    # Only accepted packets are cached, so a counter is pending while they may be dropped.
    pending: set[str] = field(default_factory=set)
    has_effect: bool = False
    may_accept: bool = False
    may_return: bool = False


_EMPTY_CHAIN = _Outcome(may_return=True)


def examine_chains(
    policies: Mapping[str, Verdict], read_chain: Callable[[str], Sequence[Rule]], traffic: Traffic
) -> Findings:
    """Return the rules of one table that this traffic can reach from the base chains in `policies`."""
    outcomes: dict[str, _Outcome] = {}

    def walk_chain(chain: str) -> _Outcome:
        if chain not in outcomes:
            # The kernel refuses loops, but a ruleset can change while it is read.
            outcomes[chain] = _EMPTY_CHAIN
            outcomes[chain] = _walk_rules(read_chain(chain), walk_chain, traffic)
        return outcomes[chain]

    findings = Findings()
    for chain, policy in policies.items():
        outcome = _walk_rules((Rule("", jump=chain), Rule("", verdict=policy)), walk_chain, traffic)
        findings = findings.merge(Findings(frozenset(outcome.judging), frozenset(outcome.counting)))
    return findings


def find_diverting_rules(
    policies: Mapping[str, Verdict], read_chain: Callable[[str], Sequence[Rule]], traffic: Traffic, *, at_port: bool
) -> frozenset[str]:
    """Return the rules of chains before conntrack that may treat a checkpoint differently from the flow's packets.

    A checkpoint has other MAC addresses, and enters by the VXLAN device. In a chain `at_port`, any test may see that.
    """

    def describe(rule: Rule) -> Rule:
        differs = rule.tests_link or (at_port and bool(rule.conditions))
        conditions = [*rule.conditions, lambda _: None] if rule.per_packet else rule.conditions
        return replace(rule, conditions=conditions, per_packet="port or MAC address" if differs else "")

    return examine_chains(policies, lambda chain: list(map(describe, read_chain(chain))), traffic).judging


def _walk_rules(rules: Iterable[Rule], walk_chain: Callable[[str], _Outcome], traffic: Traffic) -> _Outcome:
    outcome = _Outcome()
    pending: set[str] = set()
    for rule in (*rules, Rule("", verdict=Verdict.RETURN)):
        results = {condition(traffic) for condition in rule.conditions}
        if False in results:
            continue
        inner = walk_chain(rule.jump) if rule.jump else _EMPTY_CHAIN
        has_effect = rule.alters or rule.verdict in (Verdict.ACCEPT, Verdict.DROP) or inner.has_effect
        outcome.has_effect |= has_effect or rule.remembers
        outcome.judging |= inner.judging
        outcome.counting |= inner.counting
        if rule.verdict is Verdict.ACCEPT or inner.may_accept:
            outcome.may_accept = True
            outcome.counting |= pending
            pending.clear()
        if rule.per_packet not in RATE_LIMITS:
            pending |= inner.pending
        if has_effect or rule.verdict is Verdict.RETURN or (rule.remembers and rule.per_packet):
            if rule.per_packet:
                outcome.judging.add(f"{rule.name} ({rule.per_packet})")
        elif rule.counts and not rule.jump and rule.per_packet not in RATE_LIMITS:
            pending.add(rule.name)
        if rule.verdict is Verdict.RETURN and inner.may_return:
            outcome.may_return = True
            outcome.pending |= pending
        takes_all = None not in results and not rule.per_packet
        if takes_all and not (rule.verdict is Verdict.CONTINUE and inner.may_return):
            break
    return outcome
