"""Turns a long, ordered list of rules into a search tree over protocol and destination port.

Each chain stands for a range of ports, and ends with the rules that match all of them. Before those, it sends each
packet for which there are narrower rules to the chain of a quarter of its range. Every chain keeps the order of the
list, so the first matching rule is the same. Chains are entered by `goto`, so `return` leaves the whole tree.

A verdict map would save a few comparisons. But a packet in flight sees a map's new elements with the old rules, while
all rules change at once.
"""

from collections.abc import Callable, Iterator, Sequence

from weave_py.policy.compiler.plan import Chain, Goto, PortsIn, Rule
from weave_py.policy.model.traffic import ALL_PORTS, PortRange, Protocol

# With four parts, the tree has at most ten levels. With the chains around it, that is the kernel's limit of 16.
_PART_BITS = 2
_MAX_LEAF_RULES = 48
# A split repeats a rule in each part that it can match. The whole tree has at most this many copies for each rule,
# and one more for each of its further ranges. Those are granted only up to a total, since each takes 0.1 ms to load.
_MAX_GROWTH = 4
_MAX_FURTHER_RANGES = 24_000


def get_ports(rule: Rule) -> PortsIn | None:
    """Return the rule's match of numbered ports, which must be its first."""
    return rule.matches[0] if rule.matches and isinstance(rule.matches[0], PortsIn) else None


def build_index(name: str, rules: Sequence[Rule]) -> Iterator[Chain]:
    """Yield the chain `name` and those below it."""
    ranges = _count_ranges(rules)
    if 0 < (further := ranges - len(rules)) <= _MAX_FURTHER_RANGES:
        return _build_subtree(name, rules, None, (_MAX_GROWTH * len(rules) + further) / ranges, _count_ranges)
    return _build_subtree(name, rules, None, _MAX_GROWTH, len)


def _count_ranges(rules: Sequence[Rule]) -> int:
    return sum(len(match.ranges) if match else 1 for match in map(get_ports, rules))


def _build_subtree(
    name: str, rules: Sequence[Rule], ports: PortRange | None, growth: float, weigh: Callable[[Sequence[Rule]], int]
) -> Iterator[Chain]:
    """Yield the chains for a range, or for all packets. Together they may weigh `growth` times the rules."""
    parts: dict[PortRange, list[Rule]] = {}
    if len(rules) > _MAX_LEAF_RULES:
        wide = [rule for rule in rules if _covers_range(rule, ports)]
        selected = ((part, list(_select_rules(rules, part))) for part in _split_range(rules, ports))
        parts = {part: subset for part, subset in selected if len(subset) > len(wide)}
        growth = (growth * weigh(rules) - len(wide)) / max(1, sum(map(weigh, parts.values())))
        if growth < 1:
            parts = {}
        else:
            rules = [*(Rule((PortsIn((part,)),), (Goto(_name_chain(name, part)),)) for part in parts), *wide]
    yield Chain(_name_chain(name, ports), tuple(rules))
    for part, subset in parts.items():
        yield from _build_subtree(name, subset, part, growth, weigh)


def _name_chain(name: str, ports: PortRange | None) -> str:
    return name if ports is None else f"{name}-{ports.protocol.name.lower()}-{ports.first}-{ports.last}"


def _covers_range(rule: Rule, ports: PortRange | None) -> bool:
    """Whether a rule that was selected for a range matches all of its ports."""
    if (match := get_ports(rule)) is None:
        return True
    return ports is not None and match.ranges[0].first <= ports.first and ports.last <= match.ranges[0].last


def _split_range(rules: Sequence[Rule], ports: PortRange | None) -> list[PortRange]:
    """Split the smallest aligned block that has all narrow rules. Alignment lets most chains outlast a change."""
    if ports is None:
        return [PortRange(protocol, *ALL_PORTS) for protocol in Protocol]
    matches = (get_ports(rule) for rule in rules if not _covers_range(rule, ports))
    if not (narrow := [match.ranges for match in matches if match]):
        return []
    first = max(ports.first, min(ranges[0].first for ranges in narrow))
    last = min(ports.last, max(ranges[-1].last for ranges in narrow))
    size = 1 << max(0, (first ^ last).bit_length() - _PART_BITS)
    return [PortRange(ports.protocol, start, start + size - 1) for start in range(first & -size, last + 1, size)]


def _select_rules(rules: Sequence[Rule], ports: PortRange) -> Iterator[Rule]:
    """Yield the rules that can match in a range, without their ranges that lie outside it."""
    protocol, first, last = ports.protocol, ports.first, ports.last
    for rule in rules:
        if not rule.matches or not isinstance(match := rule.matches[0], PortsIn):
            yield rule
        elif len(match.ranges) == 1:
            if (one := match.ranges[0]).first <= last and first <= one.last and one.protocol is protocol:
                yield rule
        elif kept := [
            one for one in match.ranges if one.first <= last and first <= one.last and one.protocol is protocol
        ]:
            yield Rule((PortsIn(tuple(kept)), *rule.matches[1:]), rule.actions, rule.comment)
