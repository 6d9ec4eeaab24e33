"""Filters as administrators write them into /etc/nftables.conf: the commands that open them."""

import socket
from collections.abc import Iterator

import pytest

from tests.namespaces import namespace, run, within
from tests.weave_py.router.bridge.iptables import NATIVE, iptables, needs, works
from weave_py.router.bridge.problems import firewall
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.finding import Finding

# The beginning of Debian's example for a workstation.
USUAL = """
table inet filter {
    chain input {
        type filter hook input priority 0; policy drop;
        iif lo accept
        ct state established,related accept
        meta l4proto { icmp, ipv6-icmp } accept
        tcp dport { 22, 80, 443 } accept
    }
}
"""
SERVER, CLIENT, BANNED = "10.32.0.1", "10.32.0.2", "10.32.0.3"
REPORT = {"DNS": {"Domain": "weave.local."}, "Router": {"Connections": []}}


@pytest.fixture
def host() -> Iterator[str]:
    needs("nft")
    with namespace() as name:
        run("ip", "-n", name, "link", "add", "weave", "type", "bridge")
        yield name


def found(host: str) -> list[Finding]:
    checks = firewall.find_dropping_input_chains, firewall.find_closed_mesh_ports
    return within(host, lambda: [finding for check in checks for finding in check(CheckedHost(REPORT))])


@pytest.mark.parametrize("by_command", [True, False])
def test_doctor_remedies_open_a_foreign_filter(host: str, by_command: bool) -> None:
    assert found(host) == []
    run("ip", "netns", "exec", host, "nft", USUAL)
    names, routers = found(host)
    assert (names.severity.value, routers.severity.value) == ("error", "warning")
    if by_command:
        run("ip", "netns", "exec", host, "sh", "-c", names.remedy.partition(": ")[2])
    else:
        assert names.fix is not None
        assert within(host, names.fix).startswith("nft add rule inet filter input iifname weave")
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


@pytest.fixture
def container(host: str) -> Iterator[str]:
    with namespace() as name:
        for place, command in (
            (host, f"link add port up master weave type veth peer name eth0 netns {name}"),
            (host, f"addr add {SERVER}/12 dev weave"),
            (host, "link set weave up"),
            (name, f"addr add {CLIENT}/12 dev eth0"),
            (name, f"addr add {BANNED}/12 dev eth0"),
            (name, "link set eth0 up"),
        ):
            run("ip", "-n", place, *command.split())
        yield name


def find_first_admitted(host: str, container: str, port: int) -> str:
    """Send from the banned address, then from the other, and return the source of the first datagram to arrive."""
    with within(host, lambda: socket.socket(type=socket.SOCK_DGRAM)) as server:
        server.bind((SERVER, port))
        server.settimeout(20)
        for source in (BANNED, CLIENT):
            with within(container, lambda: socket.socket(type=socket.SOCK_DGRAM)) as client:
                client.bind((source, 0))
                client.sendto(b"query", (SERVER, port))
        return server.recvfrom(16)[1][0]


@pytest.mark.parametrize(
    ("ban", "policy", "ending", "is_fixable"),
    [
        ("drop", "drop", "counter", True),
        ("drop", "drop", "log", True),
        ("drop", "drop", "reject", False),
        ("drop", "drop", "pkttype host limit rate 5/second reject; counter", False),
        ("drop", "accept", "drop", False),
        ("reject", "drop", "counter", True),
    ],
)
def test_remedies_for_an_input_chain_keep_its_rules_in_force(host, container, ban, policy, ending, is_fixable):
    rules = f"type filter hook input priority 0; policy {policy}; ip saddr {BANNED} {ban}; {ending}"
    run("ip", "netns", "exec", host, "nft", f"table inet mine {{ chain input {{ {rules}; }}; }}")
    names, routers = found(host)
    for finding, port in ((names, 53), (routers, 6783)):
        run("ip", "netns", "exec", host, "sh", "-c", finding.remedy[finding.remedy.index("nft ") :])
        assert find_first_admitted(host, container, port) == CLIENT
    assert (names.fix is not None) is is_fixable and not found(host)


@pytest.mark.parametrize(
    ("policy", "ending", "fixable"),
    [
        ("DROP", "-j LOG", [True]),
        ("DROP", "-i weave -p tcp --dport 22 -j ACCEPT", [True]),
        ("DROP", "-s 192.0.2.0/24 -j ACCEPT", [True]),
        ("DROP", "-j REJECT", [False]),
        ("ACCEPT", "-j REJECT", [False]),
        ("DROP", "-s 10.32.0.0/12 -j ACCEPT", []),
        ("DROP", "-p udp --dport 53 -j ACCEPT", []),
        ("DROP", f"-i weave -d {SERVER} -j ACCEPT", []),
        ("ACCEPT", "-j LOG", []),
    ],
)
def test_dns_remedy_for_iptables_keeps_its_rules_in_force(host, container, policy, ending, fixable):
    def list_findings(report):
        return within(host, lambda: [*firewall.find_dropped_dns(CheckedHost(report))])

    works(host, NATIVE)
    for rule in (f"-P INPUT {policy}", f"-A INPUT -s {BANNED} -j REJECT", f"-A INPUT {ending}"):
        iptables(host, NATIVE, *rule.split())
    findings, without_dns = list_findings(REPORT), list_findings({"Router": {}})
    assert [finding.fix is not None for finding in findings] == fixable
    for finding in findings:
        commands = finding.remedy.rpartition(", with ")[2].replace("iptables ", f"{NATIVE} ")
        run("ip", "netns", "exec", host, "sh", "-c", commands)
    assert find_first_admitted(host, container, 53) == CLIENT
    assert not list_findings(REPORT) and not without_dns


def test_forward_chain_that_admits_only_ipv4_is_reported_if_containers_have_ipv6(host, container):
    def list_findings(range6):
        checked = CheckedHost({"IPAM": {"Range6": range6}})
        return within(host, lambda: [*firewall.find_dropping_forward_chains(checked)])

    rules = "type filter hook forward priority 0; policy drop; ip saddr 10.32.0.0/12 accept"
    run("ip", "netns", "exec", host, "nft", f"table inet mine {{ chain forward {{ {rules}; }}; }}")
    assert not list_findings("")
    (finding,) = list_findings("fd12::/64")
    assert within(host, finding.fix).count("meta nfproto ipv6") == 2
    assert not list_findings("fd12::/64")


def test_rule_for_a_source_may_admit_queries_while_the_bridge_has_no_address(host):
    works(host, NATIVE)
    for rule in ("-s 10.32.0.0/12 -j ACCEPT", "-p udp --dport 53 -j DROP"):
        iptables(host, NATIVE, "-A", "INPUT", *rule.split())
    assert not within(host, lambda: [*firewall.find_dropped_dns(CheckedHost())])
