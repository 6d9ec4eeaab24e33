"""The doctor blames a node's rule only if it is certain to apply, and its remedy ends the finding."""

import pytest

from lab.net import run_ip
from tests.namespaces import namespace, run, within
from weave_py.router.bridge.problems.node_rules import find_closed_node_ports, find_masquerading_rules
from weave_py.shared.runtime.check import CheckedHost

ROUTER = {"Connections": [{"Address": "192.0.2.2:6783"}, {"Address": "node.invalid"}], "Fastdp": {"MTU": 1376}}
NODE = CheckedHost({"Cluster": {}, "IPAM": {"Range": "10.32.0.0/12"}, "Router": ROUTER})
CLOSED, MASQUERADED = "mesh-port-closed", "rule-masquerades-pods"


@pytest.mark.parametrize("program", ["iptables", "iptables-legacy"])
@pytest.mark.parametrize(
    ("rules", "code"),
    [
        ("-P INPUT DROP", CLOSED),
        ("-A OUTPUT -p udp --dport 6784 -j REJECT", CLOSED),
        ("-N own; -A own -j DROP; -A INPUT -i eth0 -j own", CLOSED),
        ("-A INPUT -s 192.0.2.0/24 -j ACCEPT; -P INPUT DROP", ""),
        ("-A INPUT -m iprange --src-range 192.0.2.1-192.0.2.9 -j ACCEPT; -P INPUT DROP", ""),
        ("-N own; -A own -m mark --mark 1 -j RETURN; -A own -j DROP; -A INPUT -j own", ""),
        ("-N own; -A own -m mark --mark 1 -j RETURN; -A own -j ACCEPT; -A INPUT -j own; -P INPUT DROP", ""),
        ("-A INPUT -i eth1 -j DROP; -A INPUT -m length --length 9000 -j DROP", ""),
        ("-t nat -A POSTROUTING -j SNAT --to-source 192.0.2.1", MASQUERADED),
        ("-t nat -A POSTROUTING -o eth0 -j MASQUERADE", ""),
        ("-t nat -A POSTROUTING -m mark --mark 0x4000 -j MASQUERADE", ""),
        ("-t nat -A POSTROUTING -d 10.0.0.0/8 -j RETURN; -t nat -A POSTROUTING -j MASQUERADE", ""),
    ],
)
def test_rule_is_reported_until_its_remedy_has_run(program, rules, code):
    def list_findings():
        return [*find_closed_node_ports(NODE), *find_masquerading_rules(NODE)]

    with namespace() as name:
        run_ip(name, "link add eth0 up type bridge")
        run_ip(name, "address add 192.0.2.1/24 dev eth0")
        for rule in rules.split("; "):
            run("ip", "netns", "exec", name, program, *rule.split())
        findings = within(name, list_findings)
        assert [finding.code for finding in findings] == code.split()
        for finding in findings:
            run("ip", "netns", "exec", name, "sh", "-c", finding.remedy.partition(": ")[2])
        assert within(name, list_findings) == []


@pytest.mark.parametrize(("mark", "codes"), [(0, []), (0x57, [CLOSED])])
def test_rules_are_traced_on_the_interface_that_the_fwmark_selects(monkeypatch, mark, codes):
    monkeypatch.setattr("mesh.fwmark._mark", mark)
    with namespace() as name:
        for interface, table in (("eth0", "main"), ("eth1", "87")):
            run_ip(name, f"link add {interface} up type bridge")
            run_ip(name, f"route add default dev {interface} table {table}")
        run_ip(name, "rule add fwmark 0x57 lookup 87")
        run("ip", "netns", "exec", name, "iptables", "-A", "OUTPUT", "-o", "eth1", "-p", "tcp", "-j", "DROP")
        assert within(name, lambda: [finding.code for finding in find_closed_node_ports(NODE)]) == codes
