"""The doctor agrees with real connections under the rulesets that Debian 12's ufw and firewalld have written."""

from socket import IPPROTO_TCP

from tests.namespaces import within
from tests.vectors import ROOT
from tests.weave_py.router.bridge.foreign_rules.site import CONTAINER, OPEN_PORT, PEER
from tests.weave_py.router.bridge.iptables import NATIVE
from weave_py.router.bridge.firewall.forward_chain import ensure_dns_accepts
from weave_py.router.bridge.problems.firewall import find_closed_mesh_ports, find_dropped_dns, find_unzoned_bridge
from weave_py.shared.runtime.check import CheckedHost

OPEN, ALLOW, DELETE = [], ["ufw allow"], ["ufw delete"]


def load_ufw(site, rule, policy="DROP"):
    ruleset = (ROOT / "firewalls/ufw-0.36.2.default.txt").read_text().replace(":INPUT DROP", f":INPUT {policy}")
    added = f"-A ufw-user-input -p tcp --dport {OPEN_PORT} -j ACCEPT\n{rule}\nCOMMIT"
    site.execute(f"{NATIVE}-restore", ruleset.replace("COMMIT", added))


def load_firewalld(site, state, rule):
    ruleset = (ROOT / f"firewalls/firewalld-1.3.3.{state}.txt").read_text()
    rules = filter(None, (f"filter_FORWARD tcp dport {OPEN_PORT} accept", rule))
    added = "".join(f"insert rule inet firewalld {rule}\n" for rule in rules)
    site.execute("nft -f -", f"flush ruleset\n{ruleset}\n{added}")


def test_ufw_is_reported_only_for_closed_ports(site):
    def list_advice(findings):
        return [command for finding in findings for command in ALLOW + DELETE if command in finding.remedy]

    for policy, rule, dns, mesh in (
        ("ACCEPT", "-p tcp --dport 23 -j DROP", OPEN, OPEN),
        ("DROP", "-p udp --dport 53 -j ACCEPT", OPEN, ALLOW),
        ("DROP", "-i weave -s 10.32.0.0/12 -j ACCEPT", OPEN, ALLOW),
        ("DROP", "-i weave -p udp --dport 80 -j ACCEPT", ALLOW, ALLOW),
        ("DROP", "-p udp --dport 53 -j DROP", DELETE, ALLOW),
        ("DROP", "-p tcp -m multiport --dports 22,6780:6784 -j ACCEPT", ALLOW, OPEN),
        ("DROP", "-p tcp --dport 6783 -j ufw-user-limit-accept", ALLOW, OPEN),
        ("DROP", "-i eth0 -j ACCEPT", ALLOW, OPEN),
        ("DROP", "-i docker0 -j ACCEPT", ALLOW, ALLOW),
        ("DROP", "-s 192.0.2.0/24 -j ACCEPT", ALLOW, OPEN),
        ("DROP", "-p udp --dport 6783 -j ACCEPT", ALLOW, ALLOW),
        ("ACCEPT", "-p tcp --dport 6783 -j REJECT", OPEN, DELETE),
    ):
        load_ufw(site, f"-A ufw-user-input {rule}", policy)
        assert (site.resolves(), site.admits_peer()) == (dns == OPEN, mesh == OPEN), rule
        findings = site.check(find_dropped_dns)
        assert list_advice(findings) == dns and any(finding.fix for finding in findings) == (dns == ALLOW), rule
        assert list_advice(site.check(find_closed_mesh_ports)) == mesh, rule


def test_port_that_ufws_before_rules_open_is_not_reported(site):
    load_ufw(site, "-I ufw-before-input -p tcp --dport 6783 -j ACCEPT")
    assert site.admits_peer() and not site.check(find_closed_mesh_ports)


def test_only_rules_that_precede_the_routers_are_reported_on_a_docker_host(site):
    site.execute("ip link add docker_gwbridge type bridge")
    checked = CheckedHost({"DNS": {"Address": "172.17.0.1:53"}})
    for rule, remedy in (
        ("", ""),
        ("-A ufw-user-input -i docker_gwbridge -p udp --dport 53 -j DROP", "ufw delete"),
        ("-A ufw-reject-input -j REJECT", "in on docker_gwbridge"),
        ("-I INPUT -j REJECT", "iptables -I INPUT 1 -i docker_gwbridge"),
    ):
        load_ufw(site, rule)
        before_launch = within(site.host, lambda: list(find_dropped_dns(CheckedHost())))
        within(site.host, lambda: ensure_dns_accepts(["172.17.0.1"]))
        for findings in (before_launch, within(site.host, lambda: list(find_dropped_dns(checked)))):
            assert [remedy in finding.remedy for finding in findings] == ([True] if remedy else []), rule


def test_firewalld_is_reported_only_for_a_closed_port(site):
    for state, rule, is_open in (
        ("default", "", False),
        ("default", "filter_IN_public_allow udp dport 6783 accept", False),
        ("default", "filter_IN_public_allow tcp dport 6000-7000 accept", True),
        ("default", "filter_IN_public_allow ip saddr 192.0.2.0/24 accept", True),
        ("opened", "", True),
        ("opened", "filter_IN_public_deny tcp dport 6783 reject", False),
    ):
        load_firewalld(site, state, rule)
        assert site.admits_peer() == is_open, rule
        commands = [finding.remedy.partition(" && ")[0] for finding in site.check(find_closed_mesh_ports)]
        assert commands == ([] if is_open else ["firewall-cmd --add-port=6783/tcp --add-port=6783-6784/udp"]), rule


def test_bridge_is_reported_only_if_it_has_no_zone_and_is_blocked(site):
    for state, rule, is_open, is_reported in (
        ("default", "", False, True),
        ("default", "filter_FORWARD_ZONES iifname weave goto filter_FWD_public", False, False),
        ("default", "filter_FWD_public_allow ip saddr 10.32.0.0/12 accept", True, False),
        ("opened", "", True, False),
    ):
        load_firewalld(site, state, rule)
        assert site.connects(CONTAINER, PEER, IPPROTO_TCP, 80) == is_open, rule
        commands = [finding.remedy.partition(" && ")[0] for finding in site.check(find_unzoned_bridge)]
        assert commands == ["firewall-cmd --zone=trusted --add-interface=weave"] * is_reported, rule
