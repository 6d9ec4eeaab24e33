"""The tree over ports finds the rule that the plain list does, after few comparisons."""

from random import Random

import pytest

from weave_py.policy.compiler.plan import Accept, Goto, PortsIn, Rule
from weave_py.policy.compiler.port_index import build_index, get_ports
from weave_py.policy.model.ranges import merge_ports
from weave_py.policy.model.traffic import PortRange, Protocol

ICMP = 1


def draw_rules(rng, count, wide_share):
    def draw_range():
        first = rng.randrange(1 << rng.randint(4, 16))
        length = rng.randrange(65536) if rng.random() < wide_share else rng.choice((0, 0, 9))
        return PortRange(rng.choice(list(Protocol)), first, min(first + length, 65535))

    def draw_matches():
        ranges = [draw_range() for _ in range(rng.choice((1, 1, 4)))]
        return () if rng.random() < wide_share else (PortsIn(merge_ports(ranges)),)

    return [Rule(draw_matches(), (Accept(),), str(number)) for number in range(count)]


def trace_packet(chains, rules, protocol, port):
    """Yield the comment of each matching rule, "goto" for each further chain, and None for the other rules."""
    for rule in rules:
        match = get_ports(rule)
        if match and not any(one.protocol == protocol and one.first <= port <= one.last for one in match.ranges):
            yield None
        elif isinstance(rule.actions[0], Goto):
            yield "goto"
            yield from trace_packet(chains, chains[rule.actions[0].chain], protocol, port)
            return
        else:
            yield rule.comment


@pytest.mark.parametrize("wide_share", [0, 0.02, 0.1, 0.5])
@pytest.mark.parametrize("count", [40, 200, 1500])
def test_tree_has_the_matching_rules_of_the_list_in_their_order(count, wide_share):
    rng = Random(count)
    rules = draw_rules(rng, count, wide_share)
    chains = {chain.name: chain.rules for chain in build_index("tier", rules)}
    further = sum(len(get_ports(rule).ranges) - 1 for rule in rules if rule.matches)
    assert sum(map(len, chains.values())) < 4 * count + further + len(chains)
    ranges = [one for rule in rules if rule.matches for one in get_ports(rule).ranges]
    edges = [(one.protocol, port) for one in ranges for port in (one.first - 1, one.first, one.last, one.last + 1)]
    for packet in [(ICMP, 0), *rng.choices(edges, k=100)]:
        steps = list(trace_packet(chains, chains["tier"], *packet))
        assert [step for step in steps if step and step != "goto"] == [*filter(None, trace_packet({}, rules, *packet))]
        assert steps.count("goto") <= 9
        assert wide_share or steps.count(None) < 150


def test_port_that_no_rule_names_skips_the_rules_with_several_common_ports():
    rng = Random(1)
    common = [PortRange(Protocol.TCP, port, port) for port in (22, 53, 80, 443, 5432, 6379, 8080, 8443, 9090, 9200)]
    rules = [Rule((PortsIn(merge_ports(rng.sample(common, 3))),), (Accept(),)) for _ in range(1000)]
    chains = {chain.name: chain.rules for chain in build_index("tier", rules)}
    assert len(list(trace_packet(chains, chains["tier"], Protocol.TCP, 7777))) < 20


def index_scattered_ports(count, ports):
    rng = Random(1)
    lists = ([PortRange(Protocol.TCP, port, port) for port in rng.sample(range(65536), ports)] for _ in range(count))
    return list(build_index("tier", [Rule((PortsIn(merge_ports(ranges)),), (Accept(),)) for ranges in lists]))


@pytest.mark.parametrize("ports", [5, 10, 25])
def test_rules_with_many_scattered_ports_leave_no_long_chain(ports):
    assert max(len(chain.rules) for chain in index_scattered_ports(500, ports)) <= 48


def test_huge_list_of_ports_gets_no_further_copies():
    chains = index_scattered_ports(1200, 25)
    assert sum(len(chain.rules) for chain in chains) < 4 * 1200 + len(chains)
