"""Finds the rule that closes a FORWARD chain, and those that drop a whole kind of traffic. Sans-IO.

Rules are judged by what they do to *ordinary* packets, so their spelling does not matter. Such a packet has no address,
port, mark or other property that a rule names, and exceeds no rate. The *closing rule* is the first that drops ordinary
packets of containers and those of an unrelated interface alike. It stands for the chain's policy.

A rule can name what most packets have, as `--mark 0` does, or test something that is not modelled. It then keeps its
place before ours, and `SuspectedRules` finds it for a report.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import cache, lru_cache
from itertools import product
from socket import IPPROTO_ICMPV6, IPPROTO_TCP, IPPROTO_UDP

from weave_py.bridge.foreign_rules.model import ESTABLISHED, NEW, RATE_LIMITS, Exclusion, Rule, Traffic, Verdict

# One rule of the kernel. That with a verdict map has a `Rule` for each key.
Entry = Sequence[Rule]
# IPv6 needs ICMP to find a neighbour.
_PROTOCOLS = {4: (IPPROTO_TCP, IPPROTO_UDP), 6: (IPPROTO_TCP, IPPROTO_UDP, IPPROTO_ICMPV6)}
# No interface can have these names. The second stands for whichever a rule exempts, as a VPN's kill switch does.
OTHER_INTERFACE, _EXEMPT_INTERFACE = "/", "//"


class ForwardRules:
    """Evaluates the rules of one table for an IP version. `read_chain` returns those of a chain that is jumped to."""

    def __init__(self, read_chain: Callable[[str], Sequence[Rule]], version: int, bridge: str, policy: Verdict) -> None:
        self._read_chain = cache(lambda name: read_chain(name) if name else ())
        self._evaluate_chain = cache(lambda name, traffic: self._evaluate(self._read_chain(name), traffic))
        self._bridge, self._policy = bridge, policy
        self._new = Traffic(version, state=NEW, input=OTHER_INTERFACE, output=OTHER_INTERFACE)
        directions = ((bridge, bridge), (bridge, OTHER_INTERFACE), (OTHER_INTERFACE, bridge))
        self._ordinary = [
            Traffic(version, protocol, state, input=one, output=other)
            for protocol, state, (one, other) in product(_PROTOCOLS[version], (NEW, ESTABLISHED), directions)
        ]

    def find_closing(self, entries: Sequence[Entry]) -> int:
        """Return the index of the closing rule or the number of entries, less the rules that log what is dropped."""
        for index, dropped in self._trace_drops(entries, self._ordinary):
            # Other protocols reach a rule that drops everything, even if all ordinary packets were accepted before.
            samples = (*dropped, *(self._ordinary if self._drops_all(entries[index], self._bridge) else ()))
            if any(self._drops_on(entries[index], sample, _EXEMPT_INTERFACE) for sample in samples):
                return self.find_final_logging(entries[:index])
        return self.find_final_logging(entries) if self._policy is Verdict.DROP else len(entries)

    def find_dropping(self, entries: Sequence[Entry], traffic: Traffic) -> int | None:
        """Return the index of the first entry that drops ordinary packets of this traffic."""
        samples = [traffic._replace(protocol=protocol) for protocol in _PROTOCOLS[traffic.version]]
        return next((index for index, dropped in self._trace_drops(entries, samples) if dropped), None)

    def find_dropping_all(
        self, entries: Sequence[Entry], source: bytes | None, bridge_index: int | None = None
    ) -> int | None:
        """Return the index of the entry that drops everybody's new connections, unless a rule exempts containers.

        `source` is an address of their network. Only nftables can name the bridge by its index.
        """
        general = ForwardRules(
            lambda name: self._omit_exclusions(self._read_chain(name)), self._new.version, self._bridge, self._policy
        )
        leaving = self._new._replace(input=self._bridge, input_index=bridge_index)
        samples = [
            leaving._replace(protocol=protocol, output=output, source=source)
            for protocol, output in product((IPPROTO_TCP, IPPROTO_UDP), (self._bridge, OTHER_INTERFACE))
        ]
        for index, dropped in self._trace_drops(entries, samples):
            if any(self._exempts_bridge(rule, leaving) for rule in self._walk(entries[index], set())):
                break
            entry = self._omit_exclusions(entries[index])
            if dropped and all(general._drops_all(entry, name) for name in (self._bridge, OTHER_INTERFACE)):
                return index
        return None

    def _omit_exclusions(self, rules: Iterable[Rule]) -> list[Rule]:
        """Omit the rules that spare certain addresses, ports or marks, except for a VPN's kill switch."""
        sample = self._new._replace(protocol=IPPROTO_TCP)
        return [
            rule
            for rule in rules
            if rule.excepts_interface
            or not any(isinstance(test, Exclusion) and test(sample) is None for test in rule.conditions)
        ]

    def drops_selectively(self, entry: Entry) -> bool:
        """Return whether an entry may drop new connections of containers, and unlike a policy has a condition."""
        rules = [
            rule
            for rule in self._walk(entry, set())
            if self._may_drop([rule]) or (rule.verdict is Verdict.RETURN and not rule.jump)
        ]
        is_unconditional = all(not rule.excepts_interface and not rule.per_packet for rule in rules) and all(
            condition(self._new) for rule in rules for condition in rule.conditions
        )
        return self._may_drop(entry) and not is_unconditional

    def _may_drop(self, entry: Entry) -> bool:
        return any(rule.verdict is Verdict.DROP for rule in self._walk(entry, set()))

    def find_final_logging(self, entries: Sequence[Entry]) -> int:
        """Return where the last entries begin that only log: they would report containers' packets as dropped."""
        start = len(entries)
        for index in reversed(range(start)):
            rules = list(self._walk(entries[index], set()))
            decides = any(rule.alters or rule.verdict in (Verdict.ACCEPT, Verdict.DROP) for rule in rules)
            unrelated = [self._new._replace(protocol=protocol) for protocol in _PROTOCOLS[self._new.version]]
            if decides or not any(_matches(rule, sample) for rule in entries[index] for sample in unrelated):
                break
            if any(rule.logs and _matches(rule, sample) for rule in rules for sample in unrelated):
                start = index
        return start

    def _exempts_bridge(self, rule: Rule, leaving: Traffic) -> bool:
        names_bridge = any(condition(leaving) and not condition(self._new) for condition in rule.conditions)
        return names_bridge and (bool(rule.jump) or rule.verdict in (Verdict.ACCEPT, Verdict.RETURN))

    def _walk(self, rules: Iterable[Rule], seen: set[str]) -> Iterator[Rule]:
        """Yield the rules, and those below them, that any new connection of a container may match."""
        sides = self._new._replace(input=self._bridge, output=None), self._new._replace(input=None, output=self._bridge)
        for rule in rules:
            if any(all(condition(side) is not False for condition in rule.conditions) for side in sides):
                yield rule
                if rule.jump not in seen:
                    seen.add(rule.jump)
                    yield from self._walk(self._read_chain(rule.jump), seen)

    def _trace_drops(self, entries: Sequence[Entry], samples: list[Traffic]) -> Iterator[tuple[int, list[Traffic]]]:
        """Yield the index of each entry, with the samples that it drops and that no earlier one accepts."""
        for index, entry in enumerate(entries):
            verdicts = {sample: self._find_verdict(entry, sample) for sample in samples}
            yield index, [sample for sample in samples if verdicts[sample] is Verdict.DROP]
            samples = [sample for sample in samples if verdicts[sample] is not Verdict.ACCEPT]

    def _drops_all(self, entry: Entry, interface: str) -> bool:
        samples = (self._new._replace(protocol=protocol) for protocol in (IPPROTO_TCP, IPPROTO_UDP))
        return all(self._drops_on(entry, sample, interface) for sample in samples)

    def _drops_on(self, entry: Entry, traffic: Traffic, interface: str) -> bool:
        return self._find_verdict(entry, traffic._replace(input=interface, output=interface)) is Verdict.DROP

    def _find_verdict(self, entry: Entry, traffic: Traffic) -> Verdict:
        """Return the verdict of an entry of the base chain, where RETURN means the policy."""
        verdict = self._evaluate(entry, traffic)
        return self._policy if verdict is Verdict.RETURN else verdict

    def _evaluate(self, rules: Iterable[Rule], traffic: Traffic) -> Verdict:
        for rule in rules:
            if self._applies(rule, traffic):
                inner = self._evaluate_chain(rule.jump, traffic)
                verdict = inner if inner in (Verdict.ACCEPT, Verdict.DROP) else rule.verdict
                if verdict is not Verdict.CONTINUE:
                    return verdict
        return Verdict.CONTINUE

    def _applies(self, rule: Rule, traffic: Traffic) -> bool:
        return _matches(rule, traffic)


class SuspectedRules(ForwardRules):
    """Also applies the rules that half of all packets match, and those that cannot be judged and have matched some."""

    def _applies(self, rule: Rule, traffic: Traffic) -> bool:
        undecided = []
        for condition in rule.conditions:
            if (result := condition(traffic)) is False:
                return False
            if result is None:
                results = [condition(sample) for sample in _spread_samples(traffic)]
                if results.count(False) > len(results) / 2:
                    return False
                undecided += [condition] * (None in results)
        if _matches(replace(rule, conditions=undecided), traffic):
            return True
        is_specific = rule.selects_few or rule.per_packet == "TCP flags" or traffic.protocol == IPPROTO_ICMPV6
        return rule.has_matched and not is_specific and (rule.verdict is Verdict.DROP or bool(rule.jump))


@lru_cache
def _spread_samples(traffic: Traffic) -> list[Traffic]:
    """Return unmarked, unencrypted packets of this traffic, spread over the ports and the public addresses."""
    samples = []
    for quarter in range(4):
        port = quarter << 14 | 0x1357
        address = bytes((port >> 8, 1, 1, 1)) if traffic.version == 4 else bytes((0x20 + 4 * quarter, *[1] * 15))
        addressed = traffic._replace(source=traffic.source or address, destination=traffic.destination or address)
        samples.append(addressed._replace(port=port, source_port=port, mark=0, has_ipsec=False))
    return samples


def _matches(rule: Rule, traffic: Traffic) -> bool:
    """Return whether an ordinary packet matches. It meets exclusions, but we rely on no accept that has one."""
    is_decided = rule.per_packet in ("", *RATE_LIMITS) or (rule.per_packet == "TCP flags" and traffic.state == NEW)
    if not is_decided or (rule.excepts_interface and traffic.input == _EXEMPT_INTERFACE):
        return False
    may_assume = rule.verdict is not Verdict.ACCEPT
    return all(
        (may_assume and isinstance(condition, Exclusion)) if (result := condition(traffic)) is None else result
        for condition in rule.conditions
    )
