"""Follows a packet through a base chain, as the kernel would. All diagnoses of firewalls use this evaluator. Sans-IO.

A rule is *undecided* if it tests a field that the packet leaves open, or something that is not modelled, such as an
ipset. Both possibilities are then followed, and the outcome is unknown unless they agree. So a firewall that may admit
the packet is never reported to drop it.
"""

from collections.abc import Callable, Iterable, Sequence
from enum import Enum, auto
from typing import NamedTuple

from weave_py.router.bridge.foreign_rules.model import NEW, RATE_LIMITS, Chain, Entry, Rule, Traffic, Verdict

# Returns whether a rule applies to a packet, or None if that is undecided.
Matcher = Callable[[Rule, Traffic], bool | None]


class Outcome(Enum):
    ACCEPTED = auto()
    DROPPED = auto()
    # The packet is accepted with another address, by NAT.
    TRANSLATED = auto()
    UNKNOWN = auto()


class Trace(NamedTuple):
    """What a chain does with a packet."""

    outcome: Outcome
    position: int  # of the last entry that the packet can reach
    # Leads from there, through jumps, to the rule that decides. It is empty if the outcome is unknown.
    path: tuple[Rule, ...]
    matched: set[Rule]  # all rules that may apply to the packet

    @property
    def is_dropped(self) -> bool:
        return self.outcome is Outcome.DROPPED


# The ways in which some rules can end, each with its last path. The verdicts among them are CONTINUE and RETURN.
_Ends = dict[Outcome | Verdict, tuple[Rule, ...]]

_OUTCOMES = {Verdict.ACCEPT: Outcome.ACCEPTED, Verdict.DROP: Outcome.DROPPED}
# The statements and targets that end a chain without a verdict, by `Rule.per_packet`.
_FINAL_ACTIONS = {
    **dict.fromkeys(("MASQUERADE", "SNAT", "masq", "nat"), Outcome.TRANSLATED),
    **dict.fromkeys(("NFQUEUE", "SYNPROXY", "queue", "synproxy"), Outcome.UNKNOWN),
}
_END = Rule("the end of the traced rules", verdict=Verdict.ACCEPT)


def match_exactly(rule: Rule, packet: Traffic) -> bool | None:
    """Return whether a rule applies to a packet that exceeds no rate; None if that is undecided."""
    is_decided = is_predictable(rule, packet) or rule.per_packet in _FINAL_ACTIONS
    for condition in rule.conditions:
        if (result := condition(packet)) is False:
            return False
        is_decided &= result is not None
    return is_decided or None


def is_predictable(rule: Rule, packet: Traffic) -> bool:
    """Return whether the rule's conditions cover all that it tests. The first segment of a connection is a SYN."""
    return rule.per_packet in ("", *RATE_LIMITS) or (rule.per_packet == "TCP flags" and packet.state == NEW)


def trace_packet(
    chain: Chain, packet: Traffic, entries: Sequence[Entry] | None = None, matches: Matcher = match_exactly
) -> Trace:
    """Trace a packet through a chain, or only through some `entries`; a packet that passes those is accepted."""
    walk = _Walk(chain, packet, matches)
    paths: dict[Outcome, tuple[Rule, ...]] = {}
    position = 0
    for entry in (*(chain.entries if entries is None else entries), [_END]):
        ends = walk.follow_rules(entry)
        for end, path in ends.items():
            if end is not Verdict.CONTINUE:
                # In a base chain, RETURN applies the policy.
                paths[end if isinstance(end, Outcome) else _OUTCOMES[chain.policy.verdict]] = path
        if Verdict.CONTINUE not in ends:
            break
        position += 1
    outcome, path = paths.popitem() if len(paths) == 1 else (Outcome.UNKNOWN, ())
    return Trace(outcome, position, path, walk.matched)


def trace_drops(
    chain: Chain, packets: Iterable[Traffic], entries: Sequence[Entry] | None = None, matches: Matcher = match_exactly
) -> list[Trace]:
    """Return the trace of each packet if all of them are dropped, and otherwise none."""
    traces = []
    for packet in packets:
        traces.append(trace_packet(chain, packet, entries, matches))
        if not traces[-1].is_dropped:
            return []
    return traces


class _Walk:
    """The way of one packet. It reads only the chains that the packet can reach, and follows each of them once."""

    def __init__(self, chain: Chain, packet: Traffic, matches: Matcher) -> None:
        self._read_chain, self._packet, self._matches = chain.read_chain, packet, matches
        self._ends_by_chain: dict[str, _Ends] = {"": {Verdict.CONTINUE: ()}}
        self.matched: set[Rule] = set()

    def follow_rules(self, rules: Iterable[Rule]) -> _Ends:
        ends: _Ends = {}
        for rule in rules:
            if (applies := self._matches(rule, self._packet)) is not False:
                self.matched.add(rule)
                ends |= self._apply_rule(rule)
                if ends.pop(Verdict.CONTINUE, None) is None and applies:
                    return ends
        ends[Verdict.CONTINUE] = ()
        return ends

    def _apply_rule(self, rule: Rule) -> _Ends:
        if rule.jump not in self._ends_by_chain:
            self._ends_by_chain[rule.jump] = self.follow_rules(self._read_chain(rule.jump))
        ends: _Ends = {}
        for end, path in self._ends_by_chain[rule.jump].items():
            if isinstance(end, Outcome):
                ends[end] = (rule, *path)
            else:
                ends[_FINAL_ACTIONS.get(rule.per_packet) or _OUTCOMES.get(rule.verdict) or rule.verdict] = (rule,)
        return ends
