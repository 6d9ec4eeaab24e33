"""The place of the accept rules on a node of Kubernetes, and the report of rules that cut off pods."""

import socket

import pytest

from tests.namespaces import namespace, run, within
from tests.weave_py.router.bridge.firewall.forward_rulesets import NAMED, OURS, RULESETS
from tests.weave_py.router.bridge.iptables import iptables, restore, works
from weave_py.router.bridge.firewall.forward_chain import AcceptRule, ensure_accepts
from weave_py.router.bridge.foreign_rules.blockages import describe_blocking_chains
from weave_py.router.bridge.problems.firewall import find_dropping_forward_chains
from weave_py.shared.runtime.check import CheckedHost

pytestmark = pytest.mark.release

ACCEPTS = [
    AcceptRule("what network policy let pass", "weave", enters=True),
    AcceptRule("from containers", "weave", leaves=True),
]
CHAINS = {
    "ONLY-LOG": ["-j LOG"],
    "LOG-AND-DROP": ["-j LOG", "-j DROP"],
    "EMPTY": [],
    "ufw-reject-forward": ["-j REJECT"],
    "TRUSTED": ["-j ACCEPT"],
    "PUBLIC": ["-j EMPTY", "-p tcp --dport 22 -j ACCEPT", "-j REJECT"],
    "ZONES": ["-i weave -g TRUSTED", "-i + -g PUBLIC"],
    "MIXED": ["-p tcp --dport 25 -j DROP", "-j REJECT"],
    "NO-MAIL": ["-p tcp --dport 25 -j DROP"],
    "PODS": ["-j NO-MAIL", "-i weave -j ACCEPT", "-o weave -j ACCEPT", "-j DROP"],
    "VPN": ["! -o wg0 -j REJECT"],
    "DOCKER-USER": ["-j DROP"],
}
NO_MAIL = "-p tcp --dport 25 -j DROP"


class Node:
    def __init__(self, host, program):
        self.host, self.program = host, program
        self.pods = "fd32::1/108" if "6" in program else "10.32.0.1/12"

    def change(self, command):
        return iptables(self.host, self.program, *command.format(pods=self.pods, pod=self.pods.split("/")[0]).split())

    def ensure(self):
        return within(self.host, lambda: ensure_accepts(ACCEPTS, ipv6=True, is_node=True))

    def write_chain(self, rules):
        """Append each rule behind the router's, and return the indexes at which those end up."""
        self.change("-F FORWARD")
        for rule in rules:
            self.change(f"-A FORWARD {rule}")
            self.ensure()
        return self.list_places()

    def set_counters(self, packets):
        """Some versions of ip6tables-nft ignore these values."""
        script = f'echo "$1" | {self.program}-restore --counters'
        saved = run("ip", "netns", "exec", self.host, f"{self.program}-save")
        run("ip", "netns", "exec", self.host, "sh", "-c", script, "sh", saved.replace("\n-A", f"\n[{packets}:0] -A"))

    def list_places(self):
        assert not self.ensure()
        listing = run("ip", "netns", "exec", self.host, self.program, "-S", "FORWARD")
        return [index for index, line in enumerate(listing.splitlines()[1:]) if "weave: " in line]

    def list_findings(self):
        checked = CheckedHost(report={"Cluster": {}, "IPAM": {"Range6": "fd32::/64"}})
        return within(self.host, lambda: list(find_dropping_forward_chains(checked)))


@pytest.fixture(params=["iptables-nft", "iptables-legacy", "ip6tables-nft", "ip6tables-legacy"])
def node(request):
    with namespace() as host:
        works(host, request.param)
        made = Node(host, request.param)
        for command in (
            "link add weave up type bridge",
            "link add eth0 up type bridge",
            f"address add {made.pods} dev weave",
            "route add default dev eth0",
            "-6 route add default dev eth0",
        ):
            run("ip", "-n", host, *command.split())
        made.change("-P FORWARD DROP")
        for chain, rules in CHAINS.items():
            for command in (f"-N {chain}", *(f"-A {chain} {rule}" for rule in rules)):
                made.change(command)
        yield made


def test_accepts_follow_the_operators_rules_and_precede_the_closing_ones(node):
    for closing in (
        [],
        ["-j REJECT"],
        ["-j RETURN"],
        ["-g EMPTY"],
        ["-j LOG"],
        ["! -i lo -j DROP"],
        ["-m state --state NEW,INVALID -m comment --comment end -j DROP"],
        ["-j ufw-reject-forward", "-j EMPTY"],
        ["-j ONLY-LOG"],
        ["-j ZONES", "-m conntrack --ctstate INVALID -j DROP", "-j REJECT"],
        ["-m limit --limit 3/min -j LOG", "-j LOG-AND-DROP"],
    ):
        assert node.write_chain([NO_MAIL, "-s {pod} -j REJECT", *closing]) == [2, 3], closing
        assert node.list_findings() == [], closing


def test_rule_inserted_before_the_closing_one_comes_first(node):
    assert node.write_chain(["-j REJECT"]) == [0, 1]
    node.change(f"-I FORWARD 3 {NO_MAIL}")
    assert node.ensure() and not node.ensure()


def test_doctor_names_a_rule_that_cuts_off_pods_and_its_remedy_works(node):
    for rules, kinds in (
        (["-i weave -o weave -j DROP"], ["between"]),
        (["-p tcp ! --syn -m state --state NEW -j DROP"], []),
        (["-o eth0 -j REJECT"], ["to the outside"]),
        (["! -o wg0 -j REJECT"], ["between", "to the outside", "replies"]),
        (["! -o wg0 -g PUBLIC"], ["between", "to the outside", "replies"]),
        (["! -o wg0 -p tcp -j REJECT"], ["between", "to the outside", "replies"]),
        (["-j VPN"], ["between", "to the outside", "replies"]),
        (["-i eth0 -j DROP"], ["replies"]),
        (["-d {pods} -j DROP"], ["between", "replies"]),
        (["-i weave -p udp -j DROP"], ["between", "to the outside"]),
        (["-m mark --mark 0 -j DROP"], ["between", "to the outside", "replies"]),
        (["-m connmark --mark 0/0xff -j LOG-AND-DROP"], ["between", "to the outside", "replies"]),
        (["-m policy --dir in --pol none -j REJECT"], ["between", "to the outside", "replies"]),
        (["-p tcp --dport 1:65535 -j REJECT"], ["between", "to the outside", "replies"]),
        (["-i weave -p udp -m multiport --sports 53,1024:65535 -j DROP"], ["between", "to the outside"]),
        (["-j DOCKER-USER"], ["between", "to the outside", "replies"]),
    ):
        assert node.write_chain([*rules, "-j REJECT"])[0] == len(rules), rules
        for finding, kind in zip(node.list_findings(), kinds, strict=True):
            assert finding.what.startswith("rule 1 of ") and kind in finding.what
            node.change(finding.remedy.partition(", with ")[2].split(maxsplit=1)[1])
        assert node.list_findings() == []


def test_rule_that_cannot_be_judged_is_named_once_it_has_dropped_packets(node):
    def send_datagram():
        family, address = (socket.AF_INET6, "::1") if "6" in node.program else (socket.AF_INET, "127.0.0.1")
        with socket.socket(family, socket.SOCK_DGRAM) as sender, pytest.raises(PermissionError):
            sender.sendto(b"", (address, 9))

    run("ip", "-n", node.host, "link", "set", "lo", "up")
    node.change("-A OUTPUT -p udp -j EMPTY")
    for rule in ("-m length --length 20:9000 -j DROP", "-m addrtype --src-type LOCAL -j LOG-AND-DROP"):
        node.change("-F EMPTY")
        node.change(f"-A EMPTY {rule}")
        assert node.write_chain([NO_MAIL, "-j EMPTY"]) == [2, 3] and node.list_findings() == []
        within(node.host, send_datagram)
        texts = [finding.what for finding in node.list_findings()]
        assert len(texts) == 3 and all(text.startswith("rule 2 of ") and "may drop" in text for text in texts)


def test_drop_behind_weave_nets_policy_chain_is_not_named(node):
    node.change("-N WEAVE-NPC")
    node.write_chain(["-o weave -j WEAVE-NPC", "-o weave -j DROP"])
    assert node.list_findings() == []
    node.change("-D FORWARD -o weave -j WEAVE-NPC")
    assert node.list_findings()


def test_range_of_all_addresses_is_named_without_a_counted_packet(node):
    node.write_chain([f"-m iprange --src-range {'1::-ffff::' if '6' in node.program else '1.0.0.0-223.0.0.0'} -j DROP"])
    assert node.list_findings()


def test_selective_rules_are_not_named_although_they_have_dropped_packets(node):
    matches = (
        "-m mark --mark 0x8000/0x8000",
        "-m policy --dir in --pol ipsec",
        "-p udp --sport 137:139",
        "-p tcp --dport 22 -m length --length 20:9000",
        "-i docker0 -m addrtype --src-type UNICAST",
        "-m addrtype --dst-type MULTICAST",
        "-m pkttype --pkt-type broadcast",
        "-p tcp -m conntrack --ctorigdstport 8080",
        "-p tcp -m multiport --ports 25,465",
        "-m physdev --physdev-in vnet0",
        f"-m iprange --dst-range {'2001:db8::1-2001:db8::9' if '6' in node.program else '192.0.2.1-192.0.2.9'}",
    )
    node.write_chain([f"{match} -j DROP" for match in matches])
    node.set_counters(5)
    assert node.list_findings() == []


@pytest.mark.parametrize("node", ["iptables-nft"], indirect=True)
@pytest.mark.parametrize("match", ["meta mark 0", "tcp dport 1-65535", "meta length > 20 counter packets 1 bytes 60"])
def test_rule_in_another_table_that_cuts_off_pods_is_named_and_its_remedy_works(node, match):
    inside = ("ip", "netns", "exec", node.host)
    chain = f"type filter hook forward priority 0; tcp dport 25 drop; {match} drop;"
    run(*inside, "nft", f"table inet theirs {{ chain through {{ {chain} }}; }}")
    (finding,) = node.list_findings()
    assert "inet theirs through may drop" in finding.what and "handle 3" in finding.remedy
    run(*inside, "sh", "-c", finding.remedy.partition(", with ")[2])
    assert node.list_findings() == []


def test_doctor_names_a_closing_rule_that_contains_other_drops(node):
    assert node.write_chain(["-j MIXED"]) == [0, 1]
    (finding,) = node.list_findings()
    assert finding.what.startswith("rule 3 of ") and "not that of pods" in finding.what


def test_closing_rule_that_admits_pods_keeps_its_exceptions(node):
    for policy, rule in (("DROP", "-j PODS"), ("ACCEPT", "-g NO-MAIL")):
        node.change(f"-P FORWARD {policy}")
        assert node.write_chain([rule]) == [1, 2], rule
        assert node.list_findings() == [], rule


def test_closing_rule_of_a_host_is_named_with_a_remedy_that_suits_it(node):
    for rule, remedy in (
        ("-g NO-MAIL", "-I FORWARD 1 -o weave -j ACCEPT"),
        ("! -o wg0 -j REJECT", "-I FORWARD 1 -o weave -j ACCEPT"),
        ("-j ufw-reject-forward", "ufw route allow out on weave"),
    ):
        node.write_chain([rule])
        within(node.host, lambda: ensure_accepts(ACCEPTS, ipv6=True))
        (blockage,) = within(node.host, lambda: describe_blocking_chains("weave", ipv6=True))
        assert str(blockage).endswith(remedy) and not blockage.remedy.commands


def test_host_whose_rules_spare_some_addresses_gets_no_advice_to_delete_them(node):
    for rules in (["! -s {pods} -j DROP"], ["! -d {pods} -j REJECT"], ["-s {pods} -j ACCEPT", "-j REJECT"]):
        node.write_chain(rules)
        within(node.host, lambda: ensure_accepts(ACCEPTS, ipv6=True))
        assert within(node.host, lambda: describe_blocking_chains("weave", ipv6=True)) == [], rules


def test_containers_reach_each_other_in_both_families_on_a_host_that_routes_no_ipv6(node):
    within(node.host, lambda: ensure_accepts([AcceptRule("between containers", "weave", within=True), *ACCEPTS]))
    listing = run("ip", "netns", "exec", node.host, node.program, "-S", "FORWARD")
    assert "weave: between" in listing and ("weave: from" in listing) == ("6" not in node.program)


def test_rule_of_the_operator_stays_whatever_its_comment(node):
    for comment, target in (("weave: no mail", "DROP"), ("weave: web", "ACCEPT"), ("weave: from containers", "DROP")):
        rule = ("FORWARD", "-i", "weave", "-m", "comment", "--comment", comment, "-j", target)
        run("ip", "netns", "exec", node.host, node.program, "-A", *rule)
        assert node.ensure() and not node.ensure()
        run("ip", "netns", "exec", node.host, node.program, "-C", *rule)


def test_accepts_follow_a_change_of_the_bridge(node):
    node.ensure()
    accepts = [accept._replace(bridge="other") for accept in ACCEPTS]
    assert [within(node.host, lambda: ensure_accepts(accepts, ipv6=True)) for _ in range(2)] == [True, False]


def test_selection_applies_to_pods_and_exclusion_closes_the_chain(node):
    for match in (
        "-m physdev %s --physdev-is-bridged",
        "-m mark %s --mark 1",
        "-m connmark %s --mark 1",
        "-m conntrack %s --ctstate DNAT",
        "-m addrtype %s --dst-type LOCAL",
        "-m iprange %s --src-range {pod}-{pod}",
        "%s -s {pod}",
        "-p tcp %s --dport 25",
    ):
        assert node.write_chain([f"{match % ''} -j REJECT", f"{match % '!'} -j REJECT"]) == [1, 2], match
        (finding,) = node.list_findings()
        assert finding.what.startswith("rule 4 of ") and "not that of pods" in finding.what


def test_place_and_findings_in_real_rulesets(node):
    for name, (policy, forward, chains) in RULESETS.items():
        lines = [f":FORWARD {policy} [0:0]", *(f":{chain} - [0:0]" for chain in chains)]
        for chain, rules in {"FORWARD": forward, **chains}.items():
            lines += [f"-A {chain} {rule.removeprefix(NAMED)}" for rule in rules if rule != OURS]
        network = "2001:db8::/64" if "6" in node.program else "192.0.2.0/24"
        restore(node.host, node.program, "\n".join(["*filter", *lines, "COMMIT", ""]).replace("NETWORK", network))
        node.set_counters(5)
        assert node.ensure(), name
        place = forward.index(OURS)
        assert node.list_places() == [place, place + 1], name
        named = {at + 1 + (at > place) for at, rule in enumerate(forward) if rule.startswith(NAMED)}
        assert {int(finding.what.split()[1]) for finding in node.list_findings()} == named, name


def test_iptables_reads_its_table_again_after_nft_has_reloaded_our_rules():
    accepts = [*ACCEPTS, AcceptRule("answers to containers", "weave", enters=True, established=True)]
    with namespace() as host:
        iptables(host, "iptables-nft", "-P", "FORWARD", "DROP")
        within(host, lambda: ensure_accepts(accepts))
        before = iptables(host, "iptables-nft", "-S")
        nft = ("ip", "netns", "exec", host, "nft")
        run(*nft, f"flush ruleset\n{run(*nft, 'list', 'ruleset')}")
        assert [within(host, lambda: ensure_accepts(accepts)) for _ in range(2)] == [True, False]
        assert iptables(host, "iptables-nft", "-S") == before
