"""Finds the rule that is certain to drop or to translate a packet. Sans-IO.

A rule that may accept the packet or leave its chain is assumed to do so, for example if it looks up the source in a
set. So a firewall that admits the packet in a way that is not modelled is never blamed.
"""

from collections.abc import Callable, Sequence
from functools import cache

from weave_py.bridge.foreign_rules.forwarding import Entry
from weave_py.bridge.foreign_rules.model import Rule, Traffic, Verdict


def is_drop(rule: Rule) -> bool:
    return rule.verdict is Verdict.DROP and rule.per_packet in ("", "TCP flags")


def is_source_nat(rule: Rule) -> bool:
    """Whether a rule at the hook POSTROUTING changes the source address."""
    return rule.per_packet in ("MASQUERADE", "SNAT", "masq", "nat")


def find_certain_match(
    entries: Sequence[Entry],
    read_chain: Callable[[str], Sequence[Rule]],
    traffic: Traffic,
    is_sought: Callable[[Rule], bool],
) -> int | None:
    """Return the index of the entry of a base chain that leads this traffic to a sought rule."""

    @cache
    def trace_chain(name: str) -> Verdict:
        return trace_rules(read_chain(name)) if name else Verdict.CONTINUE

    def trace_rules(rules: Sequence[Rule]) -> Verdict:
        """DROP stands for any sought rule."""
        may_return = False
        for rule in rules:
            results = {condition(traffic) for condition in rule.conditions}
            if False in results:
                continue
            inner, is_certain = trace_chain(rule.jump), None not in results
            is_found = is_sought(rule) or (inner is Verdict.DROP and not rule.per_packet)
            if is_found and is_certain and not may_return:
                return Verdict.DROP
            if Verdict.ACCEPT in (inner, rule.verdict):
                return Verdict.ACCEPT
            if rule.verdict is Verdict.RETURN:
                may_return = True
                if is_certain and not rule.per_packet:
                    break
        return Verdict.RETURN if may_return else Verdict.CONTINUE

    for index, entry in enumerate(entries):
        if (verdict := trace_rules(entry)) is not Verdict.CONTINUE:
            return index if verdict is Verdict.DROP else None
    return None
