"""The doctor judges rules, as ufw 0.36 writes them, by their effect."""

import pytest

from lab.net import run
from tests.namespaces import namespace, within
from tests.weave_py.bridge.iptables import NATIVE, iptables, works
from weave_py.bridge.firewall.forward_chain import ensure_dns_accepts
from weave_py.bridge.problems.firewall import find_closed_mesh_ports, find_dropped_dns
from weave_py.runtime.check import CheckedHost

OPEN, ALLOW, DELETE = [], ["ufw allow"], ["ufw delete"]


@pytest.mark.parametrize(
    ("policy", "rule", "dns", "mesh"),
    [
        ("ACCEPT", "-p tcp --dport 22 -j DROP", OPEN, OPEN),
        ("DROP", "-p udp --dport 53 -j ACCEPT", OPEN, ALLOW),
        ("DROP", "-i weave -s 10.32.0.0/12 -j ACCEPT", OPEN, ALLOW),
        ("DROP", "-i weave -p udp --dport 80 -j ACCEPT", ALLOW, ALLOW),
        ("DROP", "-p udp --dport 53 -j DROP", DELETE, ALLOW),
        ("DROP", "-p tcp -m multiport --dports 22,6780:6784 -j ACCEPT", ALLOW, OPEN),
        ("DROP", "-p tcp --dport 6783 -j ufw-user-limit-accept", ALLOW, OPEN),
        ("DROP", "-i eth1 -j ACCEPT", ALLOW, OPEN),
        ("DROP", "-s 192.168.1.0/24 -j ACCEPT", ALLOW, OPEN),
        ("DROP", "-p udp --dport 6783 -j ACCEPT", ALLOW, ALLOW),
        ("ACCEPT", "-p tcp --dport 6783 -j REJECT", OPEN, DELETE),
    ],
)
def test_only_closed_ports_are_reported(policy, rule, dns, mesh):
    def list_advice(findings):
        return [command for finding in findings for command in ALLOW + DELETE if command in finding.remedy]

    with namespace() as host:
        works(host, NATIVE)
        run("ip", "-n", host, "-batch", "-", stdin="link add weave type bridge\naddr add 10.32.0.1/12 dev weave")
        chains = ("-N ufw-user-input", "-N ufw-user-limit-accept", "-A INPUT -j ufw-user-input")
        for command in (f"-P INPUT {policy}", *chains, f"-A ufw-user-input {rule}"):
            iptables(host, NATIVE, *command.split())
        findings = within(host, lambda: list(find_dropped_dns(CheckedHost({"DNS": {"TTL": 1}}))))
        assert list_advice(findings) == dns
        assert any(finding.fix for finding in findings) == (dns == ALLOW)
        assert within(host, lambda: list_advice(find_closed_mesh_ports(CheckedHost()))) == mesh


@pytest.mark.parametrize(
    ("rules", "remedy"),
    [
        ((), ""),
        (("-N ufw-user-input",), ""),
        (("-N ufw-user-input", "-A ufw-user-input -i docker_gwbridge -p udp --dport 53 -j DROP"), "ufw delete"),
        (("-N ufw-user-input", "-N ufw-reject-input", "-A ufw-reject-input -j REJECT"), "in on docker_gwbridge"),
        (("-A INPUT -j REJECT",), "iptables -I INPUT 1 -i docker_gwbridge"),
    ],
)
def test_only_rules_that_precede_the_routers_are_reported_on_a_docker_host(rules, remedy):
    with namespace() as host:
        works(host, NATIVE)
        run("ip", "-n", host, "link", "add", "docker_gwbridge", "type", "bridge")
        for command in ("-P INPUT DROP", *rules):
            iptables(host, NATIVE, *command.split())
        within(host, lambda: ensure_dns_accepts(["172.17.0.1"]))
        findings = within(host, lambda: list(find_dropped_dns(CheckedHost({"DNS": {"Address": "172.17.0.1:53"}}))))
        assert [remedy in finding.remedy for finding in findings] == ([True] if remedy else [])
