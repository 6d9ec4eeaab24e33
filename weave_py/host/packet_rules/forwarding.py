"""Finds the rules of a FORWARD chain that close it, and those that drop a whole kind of traffic. Sans-IO.

Rules are judged by what they do to sample traffic, so their spelling does not matter. A rule with a condition that the
sample leaves open, such as a port, is an exception: the *usual* verdict is that on packets which meet no exception.

A *closing rule* stands for a policy: it applies to new connections of any interface and address, and usually drops
them or leaves them to the policy, itself or in the chains that it jumps to.
"""

import socket
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import cache
from itertools import product
from typing import NamedTuple

from weave_py.host.packet_rules.model import ESTABLISHED, NEW, Rule, Traffic, Verdict, exclude_unknown

# One rule of the kernel. That with a verdict map has a `Rule` for each key.
Entry = Sequence[Rule]
_PROTOCOLS = (socket.IPPROTO_TCP, socket.IPPROTO_UDP)
_PRELUDE_PROTOCOLS = (*_PROTOCOLS, socket.IPPROTO_ICMP, socket.IPPROTO_ICMPV6)
# No interface can have this name.
OTHER_INTERFACE = "/"


class _Result(NamedTuple):
    """The `usual` verdict of some rules, and all `possible` ones. CONTINUE means that none of them decides."""

    usual: Verdict
    possible: frozenset[Verdict]


class ForwardRules:
    """Evaluates the rules of one table for an IP version. `read_chain` returns those of a chain that is jumped to."""

    def __init__(self, read_chain: Callable[[str], Sequence[Rule]], version: int, bridge: str) -> None:
        self._read_chain = cache(read_chain)
        self._bridge = bridge
        self._unrelated = Traffic(version, None, NEW, input=OTHER_INTERFACE, output=OTHER_INTERFACE)
        self._results: dict[tuple[str, Traffic], _Result] = {}

    def find_closing(self, entries: Sequence[Entry], policy: Verdict) -> int:
        """Return the index at which the chain's closing rules begin, or the number of entries.

        They include the rules directly before that only log what is about to be dropped, or choose how to reject it.
        A chain that lets exceptions return is a list of permitted traffic, and closes only if no other rule follows.
        """
        closing = (at for at, entry in enumerate(entries) if self._closes(entry, fully=True))
        index = next((at for at in closing if self._may_precede(entries[at], policy)), len(entries))
        while index and self._may_precede(entries[index - 1], policy):
            entry, is_closed = entries[index - 1], index < len(entries)
            is_prelude = self._is_prelude(entry, is_closed=is_closed)
            if not (self._closes(entry, fully=False) or (is_prelude and (is_closed or policy is Verdict.DROP))):
                break
            index -= 1
        return index

    def find_dropping(self, entries: Sequence[Entry], traffic: Traffic) -> int | None:
        """Return the index of the first entry that usually drops this traffic's TCP or its UDP."""
        undecided = {traffic._replace(protocol=protocol) for protocol in _PROTOCOLS}
        for index, entry in enumerate(entries):
            verdicts = {sample: self._evaluate(entry, sample).usual for sample in undecided}
            if Verdict.DROP in verdicts.values():
                return index
            undecided = {sample for sample in undecided if verdicts[sample] is Verdict.CONTINUE}
        return None

    def find_likely_dropping(self, entries: Sequence[Entry], traffic: Traffic) -> int | None:
        """Like `find_dropping`, for traffic that has none of the marks, sets and the like that rules exclude."""
        model = ForwardRules(lambda name: _omit_exclusions(self._read_chain(name)), traffic.version, self._bridge)
        return model.find_dropping(list(map(_omit_exclusions, entries)), traffic)

    def find_dropping_all(self, entries: Sequence[Entry], policy: Verdict) -> int | None:
        """Return the index of the closing rule that drops containers' traffic, unless a rule exempts the bridge."""
        bridged = self._unrelated._replace(protocol=socket.IPPROTO_TCP, input=self._bridge, output=self._bridge)
        for index, entry in enumerate(entries):
            verdict = self._find_verdict(entry, bridged, policy)
            if verdict is Verdict.ACCEPT or any(map(self._exempts_bridge, self._walk(entry, set()))):
                break
            if verdict is Verdict.DROP and self._closes(entry, fully=False):
                return index
        return None

    def list_particular_drops(self, entry: Entry) -> Iterator[Rule]:
        """Yield the rules in and below an entry that drop only some new connections, maybe those of containers."""
        samples = [sample for protocol in _PROTOCOLS for sample in self._list_samples(protocol)[:-1]]
        for rule in self._walk(entry, set()):
            may_match = any(_match(rule, sample) is not False for sample in samples)
            if rule.verdict is Verdict.DROP and may_match and not self._is_general(rule):
                yield rule

    def _list_samples(self, protocol: int) -> list[Traffic]:
        """Return new connections in each direction; the last one does not touch the bridge."""
        directions = product((self._bridge, OTHER_INTERFACE), repeat=2)
        return [self._unrelated._replace(protocol=protocol, input=one, output=other) for one, other in directions]

    def _is_general(self, rule: Rule, protocols: Sequence[int] = _PROTOCOLS) -> bool:
        """Return whether a rule selects new connections by nothing but their protocol or rate."""
        return rule.per_packet in ("", "limit") and any(
            all(condition(sample) for condition in rule.conditions for sample in self._list_samples(protocol))
            for protocol in protocols
        )

    def _is_prelude(self, entry: Entry, *, is_closed: bool) -> bool:
        """Return whether an entry only logs, or rejects before a closing rule, itself or in the chains below it."""
        rules = list(self._walk(entry, set()))
        # Such a rate limit only chooses the drops that are logged.
        is_sample = all(rule.per_packet == "limit" and rule.jump for rule in entry) and any(rule.logs for rule in rules)
        return all(self._is_general(rule, _PRELUDE_PROTOCOLS) for rule in rules) and all(
            (rule.logs and rule.verdict is Verdict.CONTINUE)
            or (rule.jump and self._read_chain(rule.jump) and (is_closed or rule.verdict is Verdict.CONTINUE))
            or (is_closed and rule.rejects)
            or (is_sample and rule.verdict is Verdict.DROP)
            for rule in rules
        )

    def _closes(self, entry: Entry, *, fully: bool) -> bool:
        general = list(filter(self._is_general, entry))
        results = (self._evaluate(general, self._unrelated._replace(protocol=protocol)) for protocol in _PROTOCOLS)
        return all(
            usual in (Verdict.DROP, Verdict.RETURN) and not (fully and Verdict.CONTINUE in possible)
            for usual, possible in results
        )

    def _may_precede(self, entry: Entry, policy: Verdict) -> bool:
        """Return whether accept rules may go before an entry that closes the chain.

        They may not if it confines traffic to an interface, as a VPN's kill switch does. Nor may they if it usually
        accepts the bridge's traffic itself, since they would only disable its exceptions.
        """
        confining = (rule for rule in self._walk(entry, set()) if rule.excepts_interface and self._is_general(rule))
        if any(self.find_dropping([[rule]], self._unrelated) is not None for rule in confining):
            return False
        return any(
            self._find_verdict(entry, sample._replace(state=state), policy) is not Verdict.ACCEPT
            for protocol, state in product(_PROTOCOLS, (NEW, ESTABLISHED))
            for sample in self._list_samples(protocol)[:-1]
        )

    def _find_verdict(self, entry: Entry, traffic: Traffic, policy: Verdict) -> Verdict:
        """Return the usual verdict of an entry of the base chain, where RETURN means the policy."""
        verdict = self._evaluate(entry, traffic).usual
        return policy if verdict is Verdict.RETURN else verdict

    def _exempts_bridge(self, rule: Rule) -> bool:
        leaving = self._unrelated._replace(input=self._bridge)
        names_bridge = any(condition(leaving) and not condition(self._unrelated) for condition in rule.conditions)
        return names_bridge and (bool(rule.jump) or rule.verdict in (Verdict.ACCEPT, Verdict.RETURN))

    def _walk(self, rules: Iterable[Rule], seen: set[str]) -> Iterator[Rule]:
        for rule in rules:
            yield rule
            if rule.jump and rule.jump not in seen:
                seen.add(rule.jump)
                yield from self._walk(self._read_chain(rule.jump), seen)

    def _evaluate(self, rules: Iterable[Rule], traffic: Traffic) -> _Result:
        usual, possible = Verdict.CONTINUE, set[Verdict]()
        for rule in rules:
            if (matches := _match(rule, traffic)) is False:
                continue
            result = self._apply(rule, traffic)
            possible |= result.possible - {Verdict.CONTINUE}
            if matches and usual is Verdict.CONTINUE:
                usual = result.usual
            if matches and Verdict.CONTINUE not in result.possible:
                return _Result(usual, frozenset(possible))
        return _Result(usual, frozenset({*possible, Verdict.CONTINUE}))

    def _apply(self, rule: Rule, traffic: Traffic) -> _Result:
        """Return the result of a rule that matches. Its own verdict applies to what comes back from its jump."""
        key = rule.jump, traffic
        if key not in self._results:
            # The kernel refuses loops, but a ruleset can change while it is read.
            self._results[key] = self._evaluate((), traffic)
            if rule.jump:
                self._results[key] = self._evaluate(self._read_chain(rule.jump), traffic)

        def resume(verdict: Verdict) -> Verdict:
            return verdict if verdict in (Verdict.ACCEPT, Verdict.DROP) else rule.verdict

        return _Result(resume(self._results[key].usual), frozenset(map(resume, self._results[key].possible)))


def _omit_exclusions(rules: Sequence[Rule]) -> list[Rule]:
    return [
        replace(rule, conditions=[test for test in rule.conditions if test is not exclude_unknown]) for rule in rules
    ]


def _match(rule: Rule, traffic: Traffic) -> bool | None:
    """Return whether traffic matches a rule, or None if a part of it may."""
    results = {condition(traffic) for condition in rule.conditions}
    return False if False in results else None if None in results or rule.per_packet else True
