"""Filters as administrators write them into /etc/nftables.conf: what they accept, and commands that open them."""

from collections.abc import Iterator

import pytest

from linux.nft.ruleset import Hook
from tests.namespaces import namespace, run, within
from tests.weave_py.host.iptables import needs
from weave_py.doctor import firewall
from weave_py.doctor.check import CheckedHost
from weave_py.doctor.finding import Finding
from weave_py.host.firewall import foreign_filters

# The beginning of Debian's example for a workstation.
USUAL = """
table inet filter {{
    chain lan {{
        {lan}
    }}
    chain input {{
        type filter hook input priority 0; policy drop;
        iif lo accept
        ct state established,related accept
        meta l4proto {{ icmp, ipv6-icmp }} accept
        tcp dport {{ 22, 80, 443 }} accept
        {more}
    }}
}}
"""
REPORT = {"DNS": {"Domain": "weave.local."}, "Router": {"Connections": []}}


@pytest.fixture
def host() -> Iterator[str]:
    needs("nft")
    with namespace() as name:
        run("ip", "-n", name, "link", "add", "weave", "type", "bridge")
        yield name


def write(host: str, more: str = "", lan: str = "") -> None:
    run("ip", "netns", "exec", host, "nft", USUAL.format(more=more, lan=lan))


def found(host: str) -> list[Finding]:
    return within(host, lambda: [*firewall.find_dropping_input_chains(CheckedHost(REPORT))])


@pytest.mark.parametrize(
    ("more", "names", "routers"),
    [
        ("", False, False),
        ("iifname weave accept", True, False),
        ("iifname weave udp dport 53 accept", True, False),
        ("iifname weave udp dport 123 accept", False, False),
        ("iifname weave drop", False, False),
        ("iifname { weave, docker0 } accept", True, False),
        ("iifname { docker0, virbr0 } accept", False, False),
        ("iifname != { weave } accept", False, True),
        ("udp dport { 53, 123 } accept", True, False),
        ("udp dport { 50-60, 6000-7000 } accept; tcp dport { 50-60, 6000-7000 } accept", True, True),
        ("tcp dport { 54-60, 6784-7000 } accept", False, False),
        ("tcp dport 6783 accept", False, True),
        ("ip saddr 10.0.0.0/8 accept", True, True),
        ("iifname eth0 accept", False, True),
        ("iifname eth0 tcp dport 22 accept", False, False),
        ("iifname weave jump lan", True, False),
        ("jump lan", True, True),
    ],
)
def test_foreign_rule_is_judged_by_the_traffic_it_accepts(host: str, more: str, names: bool, routers: bool) -> None:
    write(host, more, lan="udp dport 53 accept; tcp dport 6783 accept;" if more == "jump lan" else "")
    (chain,) = within(host, lambda: [*foreign_filters.list_dropping_chains(Hook.INPUT)])
    assert foreign_filters.format_chain(chain) == "inet filter input"
    assert within(host, lambda: foreign_filters.accepts_bridge_traffic(chain, "weave", 53)) is names
    assert within(host, lambda: foreign_filters.accepts_peer_traffic(chain, "weave", 6783)) is routers


@pytest.mark.parametrize("by_command", [True, False])
def test_doctor_remedies_open_a_foreign_filter(host: str, by_command: bool) -> None:
    assert found(host) == []
    write(host)
    names, routers = found(host)
    assert (names.severity.value, routers.severity.value) == ("error", "warning")
    if by_command:
        run("ip", "netns", "exec", host, "sh", "-c", names.remedy.partition(": ")[2])
    else:
        assert names.fix is not None
        assert within(host, names.fix).startswith("nft insert rule inet filter input iifname weave")
    assert found(host) == [routers]
    run("ip", "netns", "exec", host, "sh", "-c", routers.remedy.partition(": ")[2])
    assert found(host) == []


@pytest.mark.parametrize("by_command", [True, False])
def test_foreign_forward_chain_that_drops_is_reported(host: str, by_command: bool) -> None:
    chain = "add table inet filter; add chain inet filter forward { type filter hook forward priority 0; policy drop; }"
    run("ip", "netns", "exec", host, "nft", chain)
    (finding,) = within(host, lambda: [*firewall.find_dropping_forward_chains(CheckedHost())])
    if by_command:
        run("ip", "netns", "exec", host, "sh", "-c", finding.remedy)
    else:
        assert finding.fix is not None
        assert within(host, finding.fix) == finding.remedy
    assert within(host, lambda: [*firewall.find_dropping_forward_chains(CheckedHost())]) == []
