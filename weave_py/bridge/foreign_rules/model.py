"""Decides which rules of a ruleset judge the packets of a cached flow one by one. Sans-IO.

The flow cache repeats the verdict on one packet for its whole flow. That is right for a rule that tests only what all
those packets share, such as addresses, ports and conntrack's state. It is wrong for one that tests a length, a payload
or a rate, if such packets can reach the rule and its result matters. The chains are therefore walked once for each kind
of cached traffic. A condition that cannot be decided may hold, and a test that is not known differs between packets.
"""

import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from itertools import product
from typing import NamedTuple

# Conntrack's states, as nftables encodes them.
INVALID, ESTABLISHED, NEW, UNTRACKED = 1, 2, 8, 64
# The flags of a cached TCP segment: ACK, with any of FIN, PSH, URG, ECE and CWR.
_CACHED_FLAGS = tuple(sum(flags, 0x10) for flags in product((0, 0x01), (0, 0x08), (0, 0x20), (0, 0x40), (0, 0x80)))
_SYN, _SYN_ACK = 0x02, 0x12

# A rule that logs at such a rate wants only samples.
RATE_LIMITS = ("limit", "hashlimit")


class Traffic(NamedTuple):
    """A kind of packets. `port` is the destination's. None is any value; a missing interface is "" and 0."""

    version: int
    protocol: int | None = None
    state: int | None = None
    port: int | None = None
    input: str | None = None
    input_index: int | None = None
    output: str | None = None
    output_index: int | None = None
    source: bytes | None = None
    destination: bytes | None = None
    packet_type: int | None = None
    source_port: int | None = None
    # Of the packet and of its connection.
    mark: int | None = None
    has_ipsec: bool | None = None


# Returns whether traffic matches, or None if some of its flows may.
Condition = Callable[[Traffic], bool | None]


@dataclass(slots=True, eq=False, repr=False)
class Exclusion:
    """An inverted condition, such as `! --mark 1`. Where it cannot be decided, most flows are likely to meet it."""

    condition: Condition

    def __call__(self, traffic: Traffic) -> bool | None:
        return self.condition(traffic)


class Verdict(Enum):
    CONTINUE = auto()
    RETURN = auto()
    ACCEPT = auto()
    DROP = auto()


@dataclass(slots=True, eq=False, repr=False)
class Rule:
    """`per_packet` names what it tests or does for each packet. `alters` packets or marks; `counts` or logs them.

    It `remembers` if it writes what other rules can read, such as a set of banned addresses. With `tests_link`, it
    depends on a MAC address or a bridge port. It `excepts_interface` if it matches all interfaces but some, as
    `! -o wg0` does; loopback, which forwards nothing, does not count. It `selects_few` if it looks for listed hosts,
    excessive rates or unusual headers. It `has_matched` if its counter is above zero.
    """

    name: str
    conditions: list[Condition] = field(default_factory=list)
    per_packet: str = ""
    verdict: Verdict = Verdict.CONTINUE
    jump: str = ""
    alters: bool = False
    remembers: bool = False
    counts: bool = False
    logs: bool = False
    may_untrack: bool = False
    tests_link: bool = False
    excepts_interface: bool = False
    selects_few: bool = False
    has_matched: bool = False

    def require(self, attribute: str, test: Callable[..., bool], *, inverted: bool = False) -> None:
        """Add a condition on a field of `Traffic`. `inverted` says that the test excludes the values that it names."""

        def condition(traffic: Traffic) -> bool | None:
            return None if (value := getattr(traffic, attribute)) is None else test(value)

        self.conditions.append(Exclusion(condition) if inverted else condition)

    def require_unknown(self, *, inverted: bool = False) -> None:
        """Add a condition on something else that the packets of a flow share."""
        self.conditions.append(Exclusion(lambda _: None) if inverted else lambda _: None)

    def require_flags(self, test: Callable[[int], bool]) -> None:
        """Add a condition on the flags of TCP."""
        results = set(map(test, _CACHED_FLAGS))
        # The verdict on a SYN-ACK gives the server's direction its first lease.
        if len(results | {matches_syn_ack := test(_SYN_ACK)}) > 1:
            self.per_packet = self.per_packet or "TCP flags"

        def may_match(traffic: Traffic) -> bool | None:
            if traffic.protocol != socket.IPPROTO_TCP:
                return None if traffic.protocol is None else False
            if traffic.state == NEW:
                return test(_SYN)
            # By now the rule is complete. One that drops or alters only a SYN-ACK leases nothing.
            spares = self.verdict in (Verdict.ACCEPT, Verdict.RETURN)
            return any(results) or (matches_syn_ack and spares)

        self.conditions.append(may_match)


class Findings(NamedTuple):
    """The names of the rules that judge single packets, and of those that only count or log them.

    The `diverting` ones may keep the checkpoints of a TCP connection from its conntrack entry.
    """

    judging: frozenset[str] = frozenset()
    counting: frozenset[str] = frozenset()
    diverting: frozenset[str] = frozenset()

    def merge(self, other: "Findings") -> "Findings":
        return Findings(*map(frozenset.union, self, other))


@dataclass(slots=True, eq=False, repr=False)
class _Outcome:
    """What a chain may do. Only accepted packets are cached, so a counter is `pending` while they may be dropped."""

    judging: set[str] = field(default_factory=set)
    counting: set[str] = field(default_factory=set)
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
