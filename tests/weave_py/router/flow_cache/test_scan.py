"""Real rules in a namespace: which of them judge or count the packets of cached flows."""

import shutil
from collections.abc import Iterator

import pytest

from lab.net import inside
from lab.net import run as run_with_input
from linux.errors import HostError
from linux.nft.own_tables import list_declared
from tests.namespaces import namespace, run, within
from tests.weave_py.router.bridge.iptables import LEGACY, NATIVE, iptables, needs, restore, works
from tests.weave_py.router.flow_cache import rulesets
from weave_py.router.bridge.foreign_rules import xtables
from weave_py.router.bridge.foreign_rules.model import Traffic
from weave_py.router.flow_cache.rule_scan import CachedTraffic, find_packet_rules
from weave_py.router.flow_cache.rule_walk import examine_chains

# A result names the protocols with a judging rule, and then those with a counting one.
BOTH, TCP, UDP, COUNTS, NOTHING = "tcp udp", "tcp", "udp", "counts-tcp counts-udp", ""
LIMIT = "limit rate over 10/second drop"
XT_LIMIT = "-m limit --limit 10/s -j ACCEPT"
DECLARATIONS = """
    counter seen {}
    quota budget { over 1 mbytes; }
    limit slow { rate over 10/second; }
    set clients { type ipv4_addr; flags dynamic; size 99; }
    set limited { type ipv4_addr; limit rate over 10/second; elements = { 10.32.0.1 }; }
    set commented { type ipv4_addr; elements = { 10.32.0.1 comment "no limit" }; }
    chain limiter { limit rate over 10/second drop; }
    chain banner { add @clients { ip saddr }; }
    chain dropper { drop; }
    chain accepter { accept; }
    chain returner { return; drop; }
    chain may_return { ip saddr 10.32.0.1 return; accept; }
    chain logger { log; }
    map by_address { type ipv4_addr : verdict; elements = { 10.32.0.1 : jump limiter }; }
"""


@pytest.fixture
def host() -> Iterator[str]:
    with namespace() as name:
        run("ip", "-n", name, "link", "add", "weave", "type", "bridge")
        yield name


@pytest.fixture(params=[NATIVE, LEGACY])
def program(request: pytest.FixtureRequest, host: str) -> str:
    works(host, request.param)
    return request.param


def scan(host, is_filtered=True):
    return within(host, lambda: find_packet_rules(CachedTraffic("weave", is_filtered, [6784])))


def summarize(host, is_filtered=True) -> str:
    found = scan(host, is_filtered)
    judged = [protocol for protocol in found if found[protocol].judging or found[protocol].diverting]
    return " ".join(judged + [f"counts-{protocol}" for protocol in found if found[protocol].counting])


def load(host: str, script: str) -> None:
    run_with_input(*inside(host, "nft", "-f", "-"), stdin=script)


def load_chain(host: str, family: str, hook: str, body: str) -> None:
    load(host, f"table {family} t {{ {DECLARATIONS}\nchain c {{ type filter hook {hook} priority 0; {body}; }}; }}")


@pytest.mark.release
@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (LIMIT, BOTH),
        ("quota over 1 mbytes drop", BOTH),
        ("meta length > 1000 drop", BOTH),
        ("ip length 1000-1100 reject", BOTH),
        ("udp length 100 drop", UDP),
        ("meta l4proto udp @th,64,32 0x12345678 drop", UDP),
        ("meta l4proto udp @th,104,8 0x41 drop", UDP),
        ("@ll,128,16 99 drop", BOTH),
        ("meta cpu 1 drop", BOTH),
        ("ip dscp cs1 drop", BOTH),
        ("ip6 dscp cs1 drop", BOTH),
        ("ip ttl < 5 drop", BOTH),
        ("ip6 hoplimit 1 drop", BOTH),
        ("tcp flags psh drop", TCP),
        ("tcp flags { ack, psh | ack } accept", TCP),
        ("tcp window 0 drop", TCP),
        ("tcp flags syn accept; ip saddr 10.32.0.2 drop", TCP),
        ("tcp sport 7000 tcp flags & syn == 0 drop", TCP),
        ("numgen inc mod 2 0 drop", BOTH),
        ("numgen random mod 2 vmap { 0 : accept, 1 : drop }", BOTH),
        ("ct bytes > 1000000 meta mark set 1", BOTH),
        ("udp dport 53 @th,64,8 set 1", UDP),
        ('limit name "slow" drop', BOTH),
        ('quota name "budget" drop', BOTH),
        ("meter m { ip saddr limit rate over 10/second } drop", BOTH),
        ("update @clients { ip saddr limit rate over 10/second } drop", BOTH),
        ("limit rate over 10/second add @clients { ip saddr }", BOTH),
        ("update @clients { ip saddr limit rate over 10/second }", BOTH),
        ("meta length > 1000 jump banner", BOTH),
        ('limit name "slow"', BOTH),
        ("add @clients { ip saddr }", NOTHING),
        ("ip saddr @limited drop", BOTH),
        ("ip saddr { 10.32.0.1, 10.32.0.2 limit rate over 10/second } drop", BOTH),
        ("ip saddr @commented drop", NOTHING),
        ("ip saddr vmap @by_address", BOTH),
        ("meta l4proto vmap { tcp : jump limiter, udp : accept }", TCP),
        ("tcp dport vmap { 1-99 : goto limiter }", TCP),
        ("meta length 99 jump dropper", BOTH),
        ("meta length 99 return; drop", BOTH),
        ("jump returner; goto limiter", BOTH),
        (f"jump may_return; {LIMIT}", BOTH),
        (f"ip saddr 10.32.0.1 accept; {LIMIT}", BOTH),
        (f"ct state established accept; {LIMIT}", UDP),
        (f"ct state vmap {{ established : accept, invalid : drop }}; {LIMIT}", UDP),
        (f"iif weave {LIMIT}", BOTH),
        (f'oifname "wea*" {LIMIT}', BOTH),
        (f"jump accepter; {LIMIT}", NOTHING),
        (f"goto returner; {LIMIT}", NOTHING),
        (f"iifname weave accept; {LIMIT}", NOTHING),
        (f"iif lo {LIMIT}", NOTHING),
        (f"iifname {{ eth0, eth1 }} {LIMIT}", NOTHING),
        (f"tcp flags syn {LIMIT}", NOTHING),
        (f"tcp dport 22 ct state new {LIMIT}", NOTHING),
        (f"icmp type echo-request {LIMIT}", NOTHING),
        (f"ip6 nexthdr icmpv6 {LIMIT}", NOTHING),
        ("tcp flags & (fin | syn | rst | psh | ack | urg) == 0 drop", NOTHING),
        ("ip6 saddr ff00::/8 drop", NOTHING),
        ("ip saddr @clients drop", NOTHING),
        ("ip saddr 10.32.0.1 tcp dport 80 counter drop", NOTHING),
        ("limit rate 3/minute log", NOTHING),
        ("limit rate 3/minute jump logger", NOTHING),
        ("jump logger; jump dropper", NOTHING),
        ("policy drop; log", NOTHING),
        ("ip daddr 10.32.0.1 counter", COUNTS),
        ("meta length > 1000 counter", COUNTS),
        ('counter name "seen"', COUNTS),
        ("quota 1 mbytes", COUNTS),
        ("update @clients { ip saddr counter }", COUNTS),
        ("policy drop; jump logger; jump may_return", COUNTS),
        ("tcp dport 80 log", "counts-tcp"),
    ],
)
def test_rule_of_nftables_in_the_forward_hook(host: str, body: str, expected: str) -> None:
    load_chain(host, "inet", "forward", body)
    assert summarize(host) == expected
    assert summarize(host, is_filtered=False) == NOTHING


@pytest.mark.parametrize(
    ("family", "hook", "body", "expected"),
    [
        ("ip", "prerouting", "ip ttl 1 drop", BOTH),
        ("ip", "postrouting", "tcp flags psh drop", NOTHING),
        ("bridge", "forward", f"ip protocol tcp {LIMIT}", TCP),
        ("bridge", "prerouting", "ip6 hoplimit 1 drop", BOTH),
        ("bridge", "forward", f"ether type arp {LIMIT}", NOTHING),
        ("bridge", "forward", "arp operation request drop; ip6 saddr ff00::/8 drop", NOTHING),
        ("bridge", "input", LIMIT, NOTHING),
        ("netdev", "ingress device weave", "meta length 99 drop", BOTH),
        ("netdev", "ingress device weave", f"tcp flags syn {LIMIT}", NOTHING),
        ("inet", "ingress device weave", LIMIT, BOTH),
        ("inet", "input", "udp dport 6784 meta length 99 drop", BOTH),
        ("inet", "input", "udp dport { 53, 6784 } @th,96,24 7 drop", BOTH),
        ("inet", "output", f"udp dport 6000-7000 {LIMIT}", BOTH),
        ("inet", "output", "udp dport 6784 counter", COUNTS),
        ("inet", "input", f"udp dport 6784 accept; {LIMIT}", NOTHING),
        ("inet", "input", f"udp dport {{ 53, 123 }} {LIMIT}; tcp dport 22 {LIMIT}", NOTHING),
        ("inet", "input", "ip6 hoplimit != 255 drop", NOTHING),
    ],
)
def test_rule_that_needs_no_br_netfilter(host: str, family: str, hook: str, body: str, expected: str) -> None:
    load_chain(host, family, hook, body)
    assert summarize(host, is_filtered=False) == expected


@pytest.mark.release
@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        (f"FORWARD {XT_LIMIT}", BOTH),
        ("FORWARD -m hashlimit --hashlimit-above 10/s --hashlimit-name h -j DROP", BOTH),
        ("FORWARD -m quota --quota 1000 -j ACCEPT", BOTH),
        ("FORWARD -p udp -m length --length 99 -j DROP", UDP),
        ("FORWARD -m string --algo bm --string -j -j DROP", BOTH),
        ("FORWARD -m dscp --dscp 8 -j DROP", BOTH),
        ("FORWARD -m ttl --ttl-lt 5 -j REJECT", BOTH),
        ("FORWARD -p tcp --tcp-flags PSH PSH -j DROP", TCP),
        ("FORWARD -m statistic --mode nth --every 2 --packet 0 -j DROP", BOTH),
        ("FORWARD -p tcp -j NFQUEUE --queue-bypass", TCP),
        ("FORWARD -m recent --set --name seen", BOTH),
        (f"FORWARD -m comment --comment -j {XT_LIMIT}", BOTH),
        (f"FORWARD -i wea+ -g user; user {XT_LIMIT}", BOTH),
        ("FORWARD -m length --length 99 -j user; user -j DROP", BOTH),
        (f"FORWARD -j user; user -s 10.32.0.1 -j RETURN; user -j ACCEPT; FORWARD {XT_LIMIT}", BOTH),
        (f"FORWARD -m state --state ESTABLISHED -j ACCEPT; FORWARD {XT_LIMIT}", UDP),
        (f"FORWARD -m conntrack --ctstate DNAT {XT_LIMIT}", BOTH),
        (f"FORWARD ! -p udp {XT_LIMIT}", TCP),
        ("INPUT -p udp --dport 6784 -m length --length 99 -j DROP", BOTH),
        (f"OUTPUT -p udp -m multiport --dports 53,6000:7000 {XT_LIMIT}", BOTH),
        (f"INPUT -p udp -m multiport --dports 53,5000:6000 {XT_LIMIT}", NOTHING),
        (f"INPUT -p udp ! --dport 6784 {XT_LIMIT}", NOTHING),
        (f"FORWARD -p tcp --syn {XT_LIMIT}", NOTHING),
        (f"FORWARD -p icmp {XT_LIMIT}", NOTHING),
        (f"FORWARD ! -i weave {XT_LIMIT}", NOTHING),
        (f"FORWARD -m conntrack --ctstate INVALID {XT_LIMIT}", NOTHING),
        (f"FORWARD -g user; FORWARD {XT_LIMIT}", NOTHING),
        (f"user {XT_LIMIT}", NOTHING),
        ("FORWARD -p tcp --tcp-flags SYN,RST SYN -j TCPMSS --clamp-mss-to-pmtu", NOTHING),
        ("FORWARD -j LOG; FORWARD -j DROP", NOTHING),
        ("FORWARD -j LOG", COUNTS),
        ("FORWARD -j user; user -d 10.32.0.1", COUNTS),
    ],
)
def test_rule_of_iptables(host: str, program: str, lines: str, expected: str) -> None:
    appended = "".join(f"-A {line}\n" for line in lines.split("; "))
    restore(host, program, f"*filter\n:user - [0:0]\n{appended}COMMIT\n")
    assert summarize(host) == expected


@pytest.mark.parametrize(("option", "expected"), [("", NOTHING), ("--packets-gt 9", BOTH), ("--bytes-lt 9", BOTH)])
def test_set_match_judges_packets_if_it_compares_counters(host: str, program: str, option: str, expected: str) -> None:
    needs("ipset")
    run(*inside(host, "ipset", "create", "clients", "hash:ip", "counters"))
    restore(host, program, f"*filter\n-A FORWARD -m set --match-set clients src {option} -j DROP\nCOMMIT\n")
    assert summarize(host) == expected


@pytest.mark.parametrize(("interface", "expected"), [("weave", UDP), ("virbr0", NOTHING)])
def test_rule_that_completes_checksums_needs_every_packet(host: str, program: str, interface, expected) -> None:
    restore(host, program, f"*mangle\n-A FORWARD -o {interface} -p udp -j CHECKSUM --checksum-fill\nCOMMIT\n")
    assert summarize(host) == expected


@pytest.mark.parametrize(("priority", "expected"), [("raw", BOTH), ("mangle", NOTHING)])
def test_state_protects_no_packet_from_a_rule_before_conntrack(host: str, priority: str, expected: str) -> None:
    body = "ct state established,new,untracked accept; meta length 678 drop"
    load(host, f"table inet t {{ chain c {{ type filter hook prerouting priority {priority}; {body}; }}; }}")
    assert summarize(host) == expected


@pytest.mark.parametrize(("match", "expected"), [("iifname", BOTH), ("oifname", NOTHING)])
def test_bridged_packet_has_no_input_interface_in_postrouting(host: str, match: str, expected: str) -> None:
    load_chain(host, "inet", "postrouting", f"{match} weave accept; udp dport 6784 accept; meta length 678 drop")
    assert summarize(host) == expected


@pytest.mark.parametrize(("target", "judges"), [("-j DROP", True), ("", False)])
def test_nfacct_may_have_a_quota(target: str, judges: bool) -> None:
    policies, chains = xtables.parse_table(f"-P FORWARD ACCEPT\n-A FORWARD -m nfacct --nfacct-name q {target}\n", "")
    findings = examine_chains(policies, chains.__getitem__, Traffic(4))
    assert (bool(findings.judging), bool(findings.counting)) == (judges, not judges)


def test_rule_that_only_untracked_vxlan_reaches_is_found(host: str) -> None:
    load_chain(host, "inet", "input", "ct state new,established accept; udp dport 6784 meta length > 999 drop")
    assert summarize(host) == BOTH


@pytest.mark.parametrize(
    ("family", "hook", "body", "diverts"),
    [
        ("bridge", "prerouting priority -200", "ether saddr != 02:00:00:00:00:01 drop", True),
        ("bridge", "prerouting priority -200", "policy drop; iifname port1 accept", True),
        ("bridge", "prerouting priority -200", "udp dport 67 drop", False),
        ("bridge", "forward priority -200", "iifname port1 drop", False),
        ("inet", "prerouting priority raw", "ip saddr 10.32.0.1 ether saddr != 02:00:00:00:00:01 drop", True),
        ("inet", "prerouting priority raw", "ether saddr 02:00:00:00:00:01 accept; ip saddr 10.32.0.1 drop", True),
        ("inet", "prerouting priority raw", "limit rate 1/second accept; meta pkttype host ct zone set 1", True),
        ("inet", "prerouting priority raw", "iifname eth0 ether saddr != 02:00:00:00:00:01 drop", False),
        ("inet", "prerouting priority raw", "ip saddr 10.32.0.1 drop; fib saddr . iif oif missing drop", False),
        ("inet", "prerouting priority mangle", "ether saddr != 02:00:00:00:00:01 drop", False),
        ("netdev", 'ingress device "vxlan-6784" priority 0', "ip saddr 10.32.0.1 drop", True),
        ("netdev", "ingress device lo priority 0", "ip saddr 10.32.0.1 drop", False),
    ],
)
def test_rule_of_nftables_that_may_divert_checkpoints(host, family, hook, body, diverts) -> None:
    run("ip", "-n", host, "link", "add", "vxlan-6784", "type", "bridge")
    load(host, f"table {family} t {{ chain c {{ type filter hook {hook}; {body}; }}; }}")
    assert bool(scan(host)["tcp"].diverting) == diverts
    assert not scan(host)["udp"].diverting and not scan(host, is_filtered=False)["tcp"].diverting


@pytest.mark.parametrize(
    ("table", "rule", "diverts"),
    [
        ("raw", "-s 10.32.0.1 -m mac ! --mac-source 02:00:00:00:00:01 -j DROP", True),
        ("raw", "-m physdev --physdev-in port1 -j CT --zone 1", True),
        ("raw", "-s 10.32.0.1 -j DROP", False),
        ("mangle", "-m physdev --physdev-in port1 -j DROP", False),
    ],
)
def test_rule_of_iptables_that_may_divert_checkpoints(host, program, table, rule, diverts) -> None:
    restore(host, program, f"*{table}\n-A PREROUTING {rule}\nCOMMIT\n")
    assert bool(scan(host)["tcp"].diverting) == diverts


def test_limit_for_untracked_packets_is_found_once_nftables_may_untrack_some(host: str) -> None:
    load_chain(host, "inet", "forward", f"ct state untracked {LIMIT}")
    assert summarize(host) == NOTHING
    load(host, "table ip early { chain c { type filter hook prerouting priority raw; udp dport 53 notrack; }; }")
    assert summarize(host) == BOTH


def test_limit_for_untracked_packets_is_found_once_iptables_may_untrack_some(host: str, program: str) -> None:
    restore(host, program, f"*filter\n-A FORWARD -m conntrack --ctstate UNTRACKED {XT_LIMIT}\nCOMMIT\n")
    assert summarize(host) == NOTHING
    iptables(host, program, "-t", "raw", "-A", "PREROUTING", "-j", "CT", "--notrack")
    assert summarize(host) == BOTH


@pytest.mark.parametrize("name", rulesets.IPTABLES)
def test_common_iptables_ruleset_has_no_finding_and_hides_none(host: str, program: str, name: str) -> None:
    restore(host, program, rulesets.IPTABLES[name])
    assert summarize(host) == NOTHING
    iptables(host, program, "-I", "FORWARD", "2", *XT_LIMIT.split())
    assert "udp" in summarize(host).split()


def test_ipv6_ruleset_of_ufw_has_no_finding_and_hides_none(host: str, program: str) -> None:
    program = program.replace("iptables", "ip6tables")
    restore(host, program, rulesets.UFW_IPV6)
    assert summarize(host) == NOTHING
    iptables(host, program, "-I", "FORWARD", *XT_LIMIT.split())
    assert summarize(host) == BOTH


@pytest.mark.parametrize("name", rulesets.NFTABLES)
def test_common_nftables_ruleset_has_no_finding(host: str, name: str) -> None:
    load(host, rulesets.NFTABLES[name])
    assert summarize(host) == NOTHING


@pytest.mark.release
def test_only_our_declared_tables_are_not_examined(host: str) -> None:
    for table in (*list_declared(), "table inet weave_custom"):
        load(host, f"{table} {{ chain c {{ type filter hook forward priority 0; {LIMIT}; }}; }}")
    assert scan(host)["tcp"].judging == {"the rule with handle 2 in chain inet weave_custom c (limit)"}
    load(host, f"table ip weave {{ chain c {{ type filter hook forward priority 0; {LIMIT}; }}; }}")
    assert "the rule with handle 2 in chain ip weave c (limit)" in scan(host)["tcp"].judging


@pytest.mark.parametrize("text", ['a\n-P\n-A "b', "it's \\", "\udcff\x1b", "--comment", "!"], ids=ascii)
def test_odd_comment_hides_no_rule_and_gives_a_printable_name(host: str, program: str, text: str) -> None:
    iptables(host, program, "-A", "FORWARD", "-m", "comment", "--comment", text, *XT_LIMIT.split())
    (name,) = scan(host)["udp"].judging
    assert name.isprintable() and name.endswith("(limit)")


def test_chain_whose_name_is_not_utf_8_is_read(host: str, program: str) -> None:
    for words in (("-N", "\udcff"), ("-A", "FORWARD", "-j", "\udcff"), ("-A", "\udcff", *XT_LIMIT.split())):
        iptables(host, program, *words)
    assert summarize(host) == BOTH


def test_legacy_chains_that_are_nested_too_deep_raise_host_error(host: str) -> None:
    works(host, LEGACY)
    chains = "".join(f":c{number} - [0:0]\n" for number in range(2001))
    jumps = "".join(f"-A c{number} -j c{number + 1}\n" for number in range(2000))
    restore(host, LEGACY, f"*filter\n{chains}{jumps}-A FORWARD -j c0\nCOMMIT\n")
    with pytest.raises(HostError, match="unable to read the host's packet rules"):
        scan(host)


@pytest.mark.parametrize(("table", "chain"), [("filter", "FORWARD"), ("nat", "PREROUTING"), ("broute", "BROUTING")])
def test_rules_of_legacy_ebtables_count_as_judging(host: str, table: str, chain: str) -> None:
    command = inside(host, "ebtables-legacy", "-t", table)
    if not shutil.which("ebtables-legacy") or "entries: 0" not in run_with_input(*command, "-L", check=False):
        pytest.skip("no legacy ebtables: script/test-guest tests/weave_py/router/flow_cache")
    assert summarize(host) == NOTHING
    run(*command, "-A", chain, "--limit", "10/second", "-j", "ACCEPT")
    assert scan(host)["udp"].judging == {f"the rules of ebtables-legacy -t {table} (unknown)"}
