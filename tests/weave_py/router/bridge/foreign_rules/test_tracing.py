"""The evaluator, and the checks that use it, agree with real connections."""

from collections import Counter
from itertools import product
from random import Random
from socket import IPPROTO_TCP, IPPROTO_UDP, if_nametoindex, inet_aton

import pytest

from linux.netlink import codec
from linux.nft.ruleset import Hook
from tests.namespaces import within
from tests.weave_py.router.bridge.foreign_rules.generated import generate_iptables, generate_nft
from tests.weave_py.router.bridge.foreign_rules.site import BRIDGE, CONTAINER, OPEN_PORT, PEER, UPLINK
from tests.weave_py.router.bridge.iptables import LEGACY, NATIVE, works
from weave_py.router.bridge.foreign_rules.chains import list_foreign_chains, open_chain, open_legacy_chain
from weave_py.router.bridge.foreign_rules.model import UNICAST
from weave_py.router.bridge.foreign_rules.packets import ANY_PORT, INBOUND
from weave_py.router.bridge.foreign_rules.tracing import Outcome, trace_packet
from weave_py.router.bridge.problems.firewall import (
    find_closed_mesh_ports,
    find_dropped_dns,
    find_dropping_forward_chains,
    find_dropping_input_chains,
)

SEEDS = range(100)
INTERFACES = {CONTAINER: "weave", PEER: "eth0"}
ENDS = {Hook.INPUT: ((CONTAINER, BRIDGE), (PEER, UPLINK)), Hook.FORWARD: ((CONTAINER, PEER), (PEER, CONTAINER))}


def load_ruleset(site, program, seed, *, is_modelled=True):
    ruleset = (generate_nft if program == "nft" else generate_iptables)(Random(seed), is_modelled=is_modelled)
    site.execute("nft -f -" if program == "nft" else f"{program}-restore -w", ruleset)
    return f"seed {seed}:\n{ruleset}"


def build_packet(source, destination, protocol, port):
    packet = INBOUND._replace(
        protocol=protocol, port=port, source=inet_aton(source), destination=inet_aton(destination)
    )
    packet = packet._replace(input=INTERFACES[source], input_index=if_nametoindex(INTERFACES[source]))
    is_forwarded = destination in INTERFACES
    return packet._replace(output=INTERFACES[destination], destination_type=UNICAST) if is_forwarded else packet


def predict_outcomes(program):
    for hook, pairs in ENDS.items():
        bases = list_foreign_chains(hook)
        with open_legacy_chain(program, "filter", hook.name) if program == LEGACY else open_chain(*bases) as chain:
            for ends, protocol, port in product(pairs, (IPPROTO_TCP, IPPROTO_UDP), (53, 6783)):
                connection = (*ends, protocol, port)
                yield connection, trace_packet(chain, build_packet(*connection)).outcome


@pytest.mark.release
@pytest.mark.parametrize("is_modelled", [True, False])
@pytest.mark.parametrize("program", ["nft", NATIVE, LEGACY])
def test_outcome_is_the_kernels_and_unknown_only_with_unmodelled_matches(site, program, is_modelled):
    if program != "nft":
        works(site.host, program)
    seen = Counter()
    for seed in SEEDS:
        ruleset = load_ruleset(site, program, seed, is_modelled=is_modelled)
        for connection, outcome in within(site.host, lambda: list(predict_outcomes(program))):
            seen[outcome] += 1
            if is_modelled or outcome is not Outcome.UNKNOWN:
                real = Outcome.ACCEPTED if site.connects(*connection) else Outcome.DROPPED
                assert outcome is real, f"{connection}, {ruleset}"
    assert min(seen[Outcome.ACCEPTED], seen[Outcome.DROPPED]) > seen.total() / 5


@pytest.mark.release
@pytest.mark.parametrize("program", ["nft", NATIVE])
def test_reported_port_is_closed_until_the_remedies_have_run(site, program):
    reported = 0
    for seed in SEEDS:
        ruleset = load_ruleset(site, program, seed)
        findings = site.check(find_dropped_dns, find_dropping_input_chains, find_closed_mesh_ports)
        assert any("DNS" in finding.what for finding in findings) != site.resolves(), ruleset
        if blocks_peers := any(finding.code.endswith("blocks-peers") for finding in findings):
            assert not site.admits_peer(), ruleset
        for finding in findings:
            reported += 1
            commands = finding.remedy.rpartition(": ")[2].rpartition(", with ")[2]
            site.execute(commands.replace("iptables ", f"{NATIVE} "))
        assert site.resolves() and not site.check(
            find_dropped_dns, find_dropping_input_chains, find_closed_mesh_ports
        ), ruleset
        # A rule against certain sources stays in force.
        assert not blocks_peers or site.admits_peer() or "ip saddr" in ruleset or "-s " in ruleset, ruleset
    assert reported > len(SEEDS) / 4


def write_chain(site, rules, hook="input", elements="10.32.0.0/12"):
    chain = f"type filter hook {hook} priority 0; policy drop; ct state established accept"
    listed = f"set listed {{ type ipv4_addr; flags interval; elements = {{ {elements} }}; }}"
    table = f"{listed}\nchain lan {{}}\nchain base {{ {chain}; tcp dport {OPEN_PORT} accept; {rules}; }}"
    site.execute("nft -f -", f"flush ruleset\ntable inet mine {{\n{table}\n}}")


def test_input_chain_is_reported_exactly_if_it_closes_a_port(site):
    for rules in (
        "iifname docker0 accept",
        "iifname weave accept",
        "iifname weave udp dport 123 accept",
        "iifname { weave, docker0 } accept",
        "iifname != { weave } accept",
        "iifname weave jump lan",
        "iifname eth0 accept",
        "udp dport { 50-60, 6000-7000 } accept; tcp dport { 50-60, 6000-7000 } accept",
        "tcp dport { 54-60, 6784-7000 } accept",
        "tcp dport 53 accept; udp dport 6783 accept",
        "th dport { 53, 6783 } drop; accept",
        "ip saddr 192.0.2.0/24 accept",
        "ip saddr { 10.0.0.0/8, 192.0.2.0/24 } accept",
        "ip saddr != @listed accept",
        "ip saddr 127.0.0.0/8 accept; ip saddr 172.17.0.0/16 accept; ip saddr 10.32.0.0/12 accept",
        f"ip saddr {PEER} accept",
        'meta mark 0x1 accept; ct helper "ftp" accept',
        "tcp dport 6783 meta mark set 1; meta mark 1 accept",
        "th dport vmap { 54-6782 : accept, 6784-65535 : accept }",
        "th dport vmap { 0-53 : drop, 54-6782 : drop, 6783-65535 : accept }",
        "ip saddr vmap { 0.0.0.0/0 : accept }",
        "th dport vmap { 53 : drop, * : accept }",
        "meta l4proto . th dport vmap { tcp . 53 : accept, udp . 6783 : accept }",
        f"iifname . ip daddr . th dport vmap {{ eth0 . {UPLINK} . 6783 : accept }}",
        "ip daddr 224.0.0.0/4 accept; fib daddr type broadcast accept; ct status dnat accept",
    ):
        write_chain(site, rules)
        codes = {finding.code for finding in site.check(find_dropping_input_chains, find_closed_mesh_ports)}
        assert ("chain-drops-dns" in codes) != site.resolves(), rules
        assert ("chain-blocks-peers" in codes) != site.admits_peer(), rules


def test_port_that_is_open_only_on_a_private_network_is_not_reported(site):
    site.execute("ip link add wan up type veth peer name modem; ip address add 198.51.100.1/24 dev wan")
    site.execute("ip route replace default dev wan")
    write_chain(site, "iifname { weave, eth0 } accept")
    assert site.admits_peer() and not site.check(find_dropping_input_chains, find_closed_mesh_ports)


def test_forward_chain_is_reported_exactly_if_its_default_stops_containers(site):
    for rules in (
        "iifname docker0 accept; ct status dnat accept",
        "iifname weave jump lan",
        "ip saddr @listed accept",
        "ip saddr != @listed accept",
        "oifname { weave, eth0 } accept",
        "meta l4proto tcp reject with tcp reset",
    ):
        write_chain(site, rules, "forward")
        findings = site.check(find_dropping_forward_chains)
        assert bool(findings) != site.connects(CONTAINER, PEER, IPPROTO_TCP, ANY_PORT), rules
        for finding in findings:
            site.execute(finding.remedy.rpartition(", with ")[2])
        assert site.connects(CONTAINER, PEER, IPPROTO_TCP, ANY_PORT), rules


def test_check_reads_as_much_with_many_banned_hosts_as_with_few(site, monkeypatch):
    read, counts, split = [], [], codec.split_messages
    monkeypatch.setattr(codec, "split_messages", lambda data: (read.append(1) or item for item in split(data)))
    for size in (2, 3000):
        write_chain(site, "ip saddr @listed drop", elements=",".join(f"11.{n >> 8}.{n & 255}.1" for n in range(size)))
        read.clear()
        assert len(site.check(find_dropping_input_chains, find_closed_mesh_ports)) == 2
        counts.append(len(read))
    assert counts[0] == counts[1] > 0
