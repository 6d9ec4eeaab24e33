"""The host's firewall rules: their effect, accepts in other programs' FORWARD chains, restoration."""

import select
import socket
import subprocess
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from ipaddress import IPv4Interface, IPv4Network, IPv6Interface, IPv6Network, ip_interface
from pathlib import Path

import pytest

from lab.router import socket_in, wait_until
from linux.netlink import conntrack
from linux.nft import expressions as nf
from linux.nft import readback
from linux.nft.nfqueue import PacketQueue
from linux.nft.ruleset import Family, Hook, Transaction
from mesh.base.config import ROUTER_PRIORITY
from tests.namespaces import namespace, run, within
from tests.vectors import ROOT
from tests.weave_py.policy.frames import PORT, get_mac, make_datagram
from tests.weave_py.router.bridge.exposing import expose_address, hide_address
from tests.weave_py.router.bridge.iptables import LEGACY, NATIVE, iptables, needs, restore, works
from tests.weave_py.router.bridge.views import ruleset
from weave_py.policy.kernel.bridge import ensure_br_netfilter
from weave_py.router.bridge.device import ensure_bridge
from weave_py.router.bridge.expose import add_address
from weave_py.router.bridge.firewall.iptables import exempt_from_masquerade
from weave_py.router.bridge.firewall.plan import DockerBridge, FirewallPlan
from weave_py.router.bridge.firewall.rules import Firewall, remove_rules
from weave_py.router.bridge.foreign_rules.weave_net import remove_weave_net_rules
from weave_py.router.bridge.ports.attach import attach

MAC = "0a:00:00:00:00:01"
ONE, OTHER = IPv4Interface("10.32.0.2/12"), IPv4Interface("10.33.7.1/24")
ONE6 = IPv6Interface("fd32::a20:2/108")
OUTSIDE = IPv4Interface("192.168.200.1/24")


@pytest.fixture
def host() -> Iterator[str]:
    with namespace() as name:
        within(name, lambda: ensure_bridge("weave", MAC, 1400))
        yield name


def listed(place: str, chain: str) -> list[str]:
    """The rules of a chain of ours as nft prints them, without their comments."""
    run("ip", "netns", "exec", place, "nft", "list", "ruleset")
    lines = run("ip", "netns", "exec", place, "nft", "list", "chain", "inet", "weave", chain).splitlines()
    return [line.partition(" comment ")[0].strip() for line in lines if "comment" in line]


def applied(place: str, plan: FirewallPlan) -> Firewall:
    rules = Firewall(plan)
    within(place, rules.apply)
    return rules


def test_nat_rules_equal_those_of_weave_net(host: str) -> None:
    """The captured NAT rules of an exposed host, in nftables syntax."""
    captured = (ROOT / "api/iptables.host1-exposed-no-npc.txt").read_text()
    applied(host, FirewallPlan("weave", exposed={ONE: True}))
    words = {
        "-A WEAVE -s 10.32.0.0/12 -d 224.0.0.0/4 -j RETURN": "ip saddr 10.32.0.0/12 ip daddr 224.0.0.0/4 return",
        "-A WEAVE ! -s 10.32.0.0/12 -d 10.32.0.0/12 -j MASQUERADE": (
            "ip daddr 10.32.0.0/12 ip saddr != 10.32.0.0/12 masquerade"
        ),
        "-A WEAVE -s 10.32.0.0/12 ! -d 10.32.0.0/12 -j MASQUERADE": (
            "ip saddr 10.32.0.0/12 ip daddr != 10.32.0.0/12 masquerade"
        ),
    }
    assert all(line in captured for line in words)
    assert listed(host, "postrouting") == list(words.values())


def test_update_keeps_the_packets_that_wait_in_an_nfqueue(host: str) -> None:
    def queue_datagrams():
        with Transaction("other") as change:
            change.ensure_table()
            change.add_chain("out", Hook.OUTPUT)
            change.add_rule("out", nf.protocol(nf.TransportProtocol.UDP), nf.xt_queue(1))

    rules = applied(host, FirewallPlan("weave", control_port=6784))
    run("ip", "-n", host, "link", "set", "lo", "up")
    within(host, queue_datagrams)
    with closing(within(host, lambda: PacketQueue.bind(1))) as queue:
        queue.set_length(1)
        with within(host, lambda: socket.socket(type=socket.SOCK_DGRAM)) as sender:
            sender.sendto(b"waits", ("127.0.0.1", 9))
        (waiting,) = queue.read_packets(1)
        within(host, lambda: rules.update_plan(exposed={ONE: True}))
        assert within(host, queue.find_oldest) == waiting.packet_id


def test_hidden_address_leaves_no_rule(host: str) -> None:
    rules = applied(host, FirewallPlan("weave", control_port=6784))
    before = ruleset(host)
    assert "hook postrouting" not in before, "no connection is tracked before something is exposed"
    within(host, lambda: rules.update_plan(exposed={ONE: True, OTHER: True}))
    assert "10.33.7.0/24" in ruleset(host)
    within(host, lambda: rules.update_plan(exposed={}))
    assert ruleset(host) == before


def test_without_masquerade_there_is_no_nat(host: str) -> None:
    applied(host, FirewallPlan("weave", exposed={OUTSIDE: False}))
    assert "masquerade" not in ruleset(host)


def test_local_containers_are_not_masqueraded(host: str) -> None:
    networks = (IPv4Network("10.32.0.0/13"), IPv4Network("10.40.0.0/14"), IPv4Network("10.32.8.0/24"))
    rules = applied(host, FirewallPlan("weave", exposed={ONE: True}, no_masq_local=True, local=networks))
    assert listed(host, "postrouting")[0] == "ip daddr @local return"
    assert "elements = { 10.32.0.0/13, 10.40.0.0/14 }" in ruleset(host)
    within(host, lambda: rules.update_plan(local=(IPv4Network("10.32.0.0/14"), IPv4Network("10.40.0.0/14"))))
    assert "elements = { 10.32.0.0/14, 10.40.0.0/14 }" in ruleset(host)
    within(host, lambda: rules.update_plan(local=()))
    assert "elements" not in ruleset(host)


def test_listed_networks_are_exempt_only_from_outbound_nat(host: str) -> None:
    networks = (IPv4Network("10.1.0.0/16"), IPv6Network("fd00:1::/48"))
    applied(host, FirewallPlan("weave", exposed={ONE: True}, exposed6={ONE6: True}, no_masq_to=networks))
    assert listed(host, "postrouting")[:3] == [
        "ip saddr 10.32.0.0/12 ip daddr 10.1.0.0/16 return",
        "ip6 saddr fd32::a20:0/108 ip6 daddr fd00:1::/48 return",
        "ip saddr 10.32.0.0/12 ip daddr 224.0.0.0/4 return",
    ]


def test_the_control_port_is_for_this_host_only(host: str) -> None:
    applied(host, FirewallPlan("weave", control_port=6784))
    assert listed(host, "input") == ["th dport 6784 meta l4proto tcp ip daddr 127.0.0.1 fib saddr type != local drop"]


def test_docker_bridge_cannot_reach_the_overlay(host: str) -> None:
    applied(host, FirewallPlan("weave", docker=DockerBridge("docker0", "172.17.0.1")))
    assert listed(host, "forward") == [
        'iifname "weave" oifname "weave" accept',
        'iifname "docker0" oifname "weave" drop',
    ]


def test_dns_only_address_accepts_only_dns_queries(host: str) -> None:
    rules = applied(host, FirewallPlan("weave", dns_only=ONE, exposed={OTHER: True}))
    assert listed(host, "input") == [
        'iifname != "weave" accept',
        'iifname "weave" icmpv6 type packet-too-big accept',
        'iifname "weave" icmpv6 type nd-neighbor-solicit accept',
        'iifname "weave" icmpv6 type nd-neighbor-advert accept',
        'iifname "weave" ip daddr 10.32.0.2 tcp dport 53 accept',
        'iifname "weave" ip daddr 10.32.0.2 udp dport 53 accept',
        'iifname "weave" ip saddr 10.33.7.0/24 accept',
        'iifname "weave" ip saddr 10.32.0.0/12 drop',
        'iifname "weave" ip6 daddr fe80::/10 drop',
        'iifname "weave" ip6 saddr fe80::/10 meta l4proto udp drop',
    ]
    assert listed(host, "forward")[-2:] == [
        'iifname "weave" oifname != "weave" ip saddr 10.32.0.0/12 drop',
        'oifname "weave" iifname != "weave" ip daddr 10.32.0.0/12 drop',
    ]
    within(host, lambda: rules.update_plan(exposed={ONE: True}))
    assert "drop" not in ruleset(host)


def test_vxlan_is_exempt_from_conntrack(host: str) -> None:
    rules = applied(host, FirewallPlan("weave", vxlan_port=6784, exposed={ONE: True}))
    assert "notrack" not in ruleset(host) and not within(host, conntrack.is_active)
    within(host, lambda: rules.update_plan(tracking=True))
    assert listed(host, "prerouting") == ['th dport 6784 meta l4proto udp iifname != "weave" notrack']
    assert listed(host, "output")[0] == 'th dport 6784 meta l4proto udp oifname != "weave" notrack'
    run("ip", "-n", host, "link", "set", "lo", "up")

    def tracked(port: int) -> int:
        """Return how many conntrack entries a packet to this port adds."""
        count = Path("/proc/sys/net/netfilter/nf_conntrack_count")
        before = int(count.read_text())
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, ROUTER_PRIORITY)
            sock.sendto(b"frame", ("127.0.0.1", port))
        return int(count.read_text()) - before

    assert within(host, lambda: (tracked(6784), tracked(6785))) == (0, 1)
    assert within(host, conntrack.is_active)


def flush(place: str) -> None:
    run("ip", "netns", "exec", place, "nft", "flush", "ruleset")


def test_flushed_rules_are_restored(host: str) -> None:
    rules = applied(host, FirewallPlan("weave", control_port=6784, exposed={ONE: True}))
    before = ruleset(host)
    assert within(host, rules.restore_missing) == ()
    flush(host)
    assert set(within(host, rules.restore_missing)) == {"chain inet weave input", "chain inet weave postrouting"}
    assert ruleset(host) == before
    run("ip", "netns", "exec", host, "nft", "flush", "chain", "inet", "weave", "postrouting")
    assert within(host, rules.restore_missing) == ("chain inet weave postrouting",)
    assert ruleset(host) == before


# --- foreign chains ---


@pytest.fixture(params=[NATIVE, LEGACY])
def program(request: pytest.FixtureRequest, host: str) -> str:
    works(host, request.param)
    return str(request.param)


FORWARD = [
    "-A FORWARD -i weave -o weave",
    "-A FORWARD -d 10.32.0.0/12 -o weave",
    "-A FORWARD -i weave ! -o weave",
    "-A FORWARD -o weave -m conntrack --ctstate RELATED,ESTABLISHED",
]


def accepted(place: str, program: str) -> list[str]:
    """The rules of a foreign FORWARD chain, without their comments."""
    lines = iptables(place, program, "-S", "FORWARD").splitlines()[1:]
    return [line.partition(" -m comment")[0].removesuffix(" -j ACCEPT") for line in lines]


def test_foreign_forward_chain_gets_the_accepts_of_weave_net(host: str, program: str) -> None:
    iptables(host, program, "-P", "FORWARD", "DROP")
    iptables(host, program, "-A", "FORWARD", "-i", "docker0", "-j", "ACCEPT")
    untouched = iptables(host, program, "-S")
    rules = applied(host, FirewallPlan("weave", exposed={ONE: True}))
    assert accepted(host, program) == ["-A FORWARD -i docker0", *FORWARD]
    assert within(host, rules.restore_missing) == ()
    # iptables can still handle the chain with our rules in it.
    iptables(host, program, "-I", "FORWARD", "-j", "ACCEPT")
    assert within(host, rules.restore_missing) == (), "rules before ours are their owner's affair"
    iptables(host, program, "-D", "FORWARD", "-j", "ACCEPT")
    within(host, lambda: rules.update_plan(exposed={}))
    assert accepted(host, program) == ["-A FORWARD -i docker0", FORWARD[0], FORWARD[2], FORWARD[3]]
    iptables(host, program, "-F", "FORWARD")
    assert within(host, rules.restore_missing) == ("chain ip filter FORWARD",)
    assert accepted(host, program) == [FORWARD[0], FORWARD[2], FORWARD[3]]
    within(host, remove_rules)
    assert iptables(host, program, "-S") == untouched.replace("-A FORWARD -i docker0 -j ACCEPT\n", "")


def test_accepts_are_restored_after_a_foreign_rewrite(host: str, program: str) -> None:
    script = f"for i in $(seq 20); do {program} -w 5 -I FORWARD -i docker0 -j ACCEPT; {program} -w 5 -F FORWARD; done"
    rules = applied(host, FirewallPlan("weave"))
    with subprocess.Popen(["ip", "netns", "exec", host, "sh", "-c", script]) as other:
        number = 0
        while other.poll() is None:
            number = number % 50 + 1
            exposed = {IPv4Interface(f"10.{number}.0.1/16"): True}
            within(host, lambda exposed=exposed: rules.update_plan(exposed=exposed))  # type: ignore[misc]
    within(host, rules.restore_missing)
    assert within(host, rules.restore_missing) == ()
    assert f"-A FORWARD -d 10.{number}.0.0/16 -o weave" in accepted(host, program)


def test_with_network_policy_its_own_table_decides(host: str, program: str) -> None:
    iptables(host, program, "-P", "FORWARD", "DROP")
    applied(host, FirewallPlan("weave", expect_npc=True, exposed={ONE: True}))
    assert accepted(host, program) == ["-A FORWARD -o weave", FORWARD[2], FORWARD[3]]


def find_source(sender: str, source: str, receiver: str, destination: str) -> str:
    """The source with which a datagram arrives."""
    family = socket.AF_INET6 if ":" in source else socket.AF_INET
    with socket_in(sender, socket.SOCK_DGRAM, family) as client, socket_in(receiver, socket.SOCK_DGRAM, family) as sink:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"ethwe")
        client.bind((source, 0))
        sink.bind(("", 0))

        def arrives() -> bool:
            client.sendto(b"x", (destination, sink.getsockname()[1]))
            return bool(select.select([sink], [], [], 0.1)[0])

        wait_until(f"a datagram to {destination} arrives", arrives, 30)
        return str(sink.recvfrom(1)[1][0])


@pytest.mark.parametrize("expect_npc", [True, False])
def test_pods_keep_their_source_on_the_bridge_only_with_network_policy(host: str, expect_npc: bool) -> None:
    run("ip", "netns", "exec", host, "sysctl", "-qw", "net.ipv4.ip_forward=1")
    within(host, lambda: ensure_br_netfilter("weave"))
    for address in (ONE, OTHER, OUTSIDE):
        within(host, partial(add_address, "weave", address))
    run("ip", "-n", host, "address", "add", str(ONE6), "dev", "weave", "nodad")
    exposed = dict.fromkeys((ONE, OTHER, OUTSIDE), True)
    applied(host, FirewallPlan("weave", expect_npc=expect_npc, exposed=exposed, exposed6={ONE6: True}))
    with namespace() as sender, namespace() as receiver:
        within(host, lambda: attach(sender, [ip_interface("10.33.7.9/12")]))
        within(host, lambda: attach(receiver, [ip_interface("10.32.0.9/12"), ip_interface("192.168.200.9/24")]))
        for pod, address in ((sender, "fe80::9/64"), (receiver, "fd32::a20:9/108")):
            run("ip", "netns", "exec", pod, "sysctl", "-qw", "net.ipv6.conf.ethwe.disable_ipv6=0")
            run("ip", "-n", pod, "address", "add", address, "dev", "ethwe", "nodad")
        run("ip", "-n", sender, "route", "add", "default", "via", str(ONE.ip))
        run("ip", "-n", sender, "route", "add", str(ONE6.network), "dev", "ethwe")
        for source, destination in (
            ("10.33.7.9", "255.255.255.255"),
            ("10.33.7.9", "10.32.0.9"),
            ("10.33.7.9", "192.168.200.9"),
            ("fe80::9", "fd32::a20:9"),
        ):
            assert (find_source(sender, source, receiver, destination) == source) == expect_npc, destination


@pytest.mark.parametrize("expect_npc", [True, False])
def test_on_link_source_reaches_no_pod_through_a_service_with_network_policy(host: str, expect_npc: bool) -> None:
    service, client, server = "fd96::10", "fd32::a20:8", "fd32::a20:9"
    kube_proxy = f"""table ip6 proxy {{
        chain pre {{ type nat hook prerouting priority -100; ip6 daddr {service} dnat to {server}; }}
        chain post {{ type nat hook postrouting priority 100; ct status dnat ip6 saddr != {ONE6.network} masquerade; }}
    }}"""
    run("ip", "netns", "exec", host, "sysctl", "-qw", "net.ipv6.conf.all.forwarding=1")
    within(host, lambda: ensure_br_netfilter("weave"))
    run("ip", "-n", host, "address", "add", str(ONE6), "dev", "weave", "nodad")
    run("ip", "netns", "exec", host, "nft", kube_proxy)
    applied(host, FirewallPlan("weave", expect_npc=expect_npc, exposed={ONE: True}))
    with namespace() as sender, namespace() as receiver:
        for pod, ipv4, ipv6 in ((sender, "10.32.0.8/12", client), (receiver, "10.32.0.9/12", server)):
            within(host, partial(attach, pod, [ip_interface(ipv4)]))
            run("ip", "netns", "exec", pod, "sysctl", "-qw", "net.ipv6.conf.ethwe.disable_ipv6=0")
            run("ip", "-n", pod, "address", "add", f"{ipv6}/108", "dev", "ethwe", "nodad")
        run("ip", "-n", sender, "-6", "route", "add", "default", "via", str(ONE6.ip))
        assert find_source(sender, client, receiver, service) == client
        with (
            socket_in(sender, socket.SOCK_RAW, socket.AF_PACKET) as raw,
            socket_in(receiver, socket.SOCK_DGRAM, socket.AF_INET6) as sink,
        ):
            raw.bind(("ethwe", 0))
            sink.bind(("", PORT))
            header, received = get_mac(host, "weave") + get_mac(sender, "ethwe"), set()
            expected = {client} if expect_npc else {client, "fe80::8", "::"}

            def has_received() -> bool:
                for source in ("fe80::8", "::", client):
                    raw.send(header + make_datagram(source, service, source.encode()))
                while select.select([sink], [], [], 0.1)[0]:
                    received.add(sink.recv(100).decode())
                return expected <= received

            wait_until("the datagrams arrive", has_received, 30)
            assert received == expected


@pytest.mark.parametrize("expect_npc", [True, False])
def test_on_link_source_of_another_does_not_pass_the_output_hook_like_ipvs(host: str, expect_npc: bool) -> None:
    applied(host, FirewallPlan("weave", expect_npc=expect_npc, exposed6={ONE6: True}))
    for address in (str(ONE6), "fe80::1/64"):
        run("ip", "-n", host, "address", "add", address, "dev", "weave", "nodad")

    def is_sent(source: str, destination: str = "fd32::a20:9") -> bool:
        with within(host, lambda: socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_RAW)) as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"weave")
            try:
                sock.sendto(make_datagram(source, destination, b"x")[2:], (destination, 0))
            except OSError:
                return False
        return True

    with namespace() as pod:
        within(host, lambda: attach(pod, [ip_interface("10.32.0.9/12")]))
        wait_until("the host's own packets pass", lambda: is_sent("fe80::1") and is_sent("::", "ff02::16"), 60)
        assert [is_sent("fe80::8"), is_sent("::")] == [not expect_npc] * 2


# --- kube-proxy's chains ---

KUBE_JUMPS = ["-A FORWARD -j KUBE-FORWARD", "-A FORWARD -m conntrack --ctstate NEW -j KUBE-SERVICES"]
DUAL_STACK = FirewallPlan("weave", expect_npc=True, is_node=True, exposed={ONE: True}, exposed6={ONE6: True})
WITH_POLICY = ["-A FORWARD -o weave", FORWARD[2], FORWARD[3]]


@pytest.fixture(params=[NATIVE, LEGACY, "ip6tables-nft", "ip6tables-legacy"])
def any_program(request: pytest.FixtureRequest, host: str) -> str:
    works(host, request.param)
    iptables(host, request.param, "-P", "FORWARD", "DROP")
    return str(request.param)


def add_kube_proxy_jumps(host: str, program: str, command: str = "-I") -> None:
    """kube-proxy inserts each jump at the top."""
    for jump in KUBE_JUMPS[:: -1 if command == "-I" else 1]:
        iptables(host, program, "-N", jump.split()[-1])
        iptables(host, program, command, *jump.split()[1:])


@pytest.mark.parametrize("kube_proxy", ["starts before", "starts after", "is behind an earlier release"])
def test_accepts_of_a_node_follow_kube_proxy_and_precede_a_closing_rule(
    host: str, any_program: str, kube_proxy: str
) -> None:
    if kube_proxy == "starts before":
        add_kube_proxy_jumps(host, any_program)
    rules = applied(host, DUAL_STACK)
    if kube_proxy != "starts before":
        add_kube_proxy_jumps(host, any_program, "-I" if kube_proxy == "starts after" else "-A")
    iptables(host, any_program, "-A", "FORWARD", "-j", "DROP")
    assert bool(within(host, rules.restore_missing)) == (kube_proxy == "is behind an earlier release")
    assert accepted(host, any_program) == [*KUBE_JUMPS, *WITH_POLICY, "-A FORWARD -j DROP"]
    # Docker inserts its jumps at the top when it starts.
    iptables(host, any_program, "-I", "FORWARD", "-i", "docker0", "-j", "ACCEPT")
    assert within(host, rules.restore_missing) == ()
    within(host, lambda: rules.update_plan(expect_npc=False, exposed={}, exposed6={ONE6: True}))
    assert accepted(host, any_program)[:4] == ["-A FORWARD -i docker0", *KUBE_JUMPS, FORWARD[0]]
    within(host, remove_rules)
    assert accepted(host, any_program) == ["-A FORWARD -i docker0", *KUBE_JUMPS, "-A FORWARD -j DROP"]


def test_call_to_a_service_without_endpoints_is_refused(host: str, any_program: str) -> None:
    gateway, pod, service = (
        (ONE6, "fd32::a20:9/108", "fd96::1") if "6" in any_program else (ONE, "10.32.0.9/12", "10.96.0.1")
    )
    add_kube_proxy_jumps(host, any_program)
    iptables(host, any_program, "-A", "KUBE-SERVICES", "-d", service, "-j", "REJECT")
    with namespace() as container:
        run("ip", "netns", "exec", host, "sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
        run("ip", "-n", host, "link", "add", "out", "up", "type", "veth", "peer", "name", "nowhere")
        run("ip", "-n", host, "link", "set", "nowhere", "up")
        run("ip", "-n", host, "route", "add", service, "dev", "out")
        within(host, lambda: add_address("weave", gateway))
        within(host, lambda: attach(container, [ip_interface(pod)]))
        run("ip", "-n", container, "route", "add", "default", "via", str(gateway.ip))
        applied(host, DUAL_STACK)
        with pytest.raises(ConnectionRefusedError):
            within(container, lambda: socket.create_connection((service, 80), timeout=60))


@pytest.mark.parametrize("target", ["DROP", "REJECT"])
def test_closing_rule_of_a_host_comes_first_and_is_named(host: str, any_program: str, target: str) -> None:
    iptables(host, any_program, "-A", "FORWARD", "-p", "udp", "--dport", "69", "-j", target)
    iptables(host, any_program, "-A", "FORWARD", "-j", "LOG")
    rules = applied(host, DUAL_STACK)
    assert within(host, rules.describe_blocking_chains) == []
    iptables(host, any_program, "-A", "FORWARD", "-j", target)
    within(host, rules.restore_missing)
    assert accepted(host, any_program)[1:4] == WITH_POLICY and within(host, rules.describe_blocking_chains) == []
    within(host, lambda: rules.update_plan(is_node=False))
    assert accepted(host, any_program)[3:] == WITH_POLICY
    (line,) = within(host, rules.describe_blocking_chains)
    assert line.startswith("rule 3 of ") and line.endswith(" -D FORWARD 3")
    iptables(host, any_program, "-I", "FORWARD", "-i", "weave", "-j", "ACCEPT")
    assert within(host, rules.describe_blocking_chains) == []


@pytest.mark.parametrize(
    ("rule", "closes"),
    [
        ("-m comment --comment all -j DROP", True),
        ("-j LOGDROP", True),
        ("-m conntrack --ctstate NEW -j REJECT", True),
        ("-m state ! --state ESTABLISHED,RELATED -m comment --comment all -j DROP", True),
        ("-m conntrack --ctstate INVALID -j DROP", False),
        ("-i weave -p udp -j LOGDROP", False),
        ("-j RETURNS", False),
    ],
)
def test_closing_rule_of_any_form_is_passed_on_a_node_and_named_on_a_host(
    host: str, program: str, rule: str, closes: bool
) -> None:
    for chain, first in (("LOGDROP", "LOG"), ("RETURNS", "RETURN")):
        for command in (f"-N {chain}", f"-A {chain} -j {first}", f"-A {chain} -j DROP"):
            iptables(host, program, *command.split())
    iptables(host, program, "-A", "FORWARD", *rule.split())
    rules = applied(host, DUAL_STACK)
    assert accepted(host, program)[not closes :][:3] == WITH_POLICY
    assert bool(within(host, rules.describe_blocking_chains)) == ("udp" in rule)
    within(host, lambda: rules.update_plan(is_node=False))
    lines = within(host, rules.describe_blocking_chains)
    assert [line[:10] for line in lines] == ["rule 1 of "] * closes
    for line in lines:
        for command in line.partition(", with ")[2].split(" && "):
            iptables(host, program, *command.split()[1:])
    assert within(host, rules.describe_blocking_chains) == []


def test_comment_of_several_lines_does_not_hide_a_closing_rule(host: str, program: str) -> None:
    iptables(host, program, "-A", "FORWARD", "-m", "comment", "--comment", 'it\'s "the"\nend', "-j", "DROP")
    assert len(within(host, applied(host, FirewallPlan("weave")).describe_blocking_chains)) == 1


@pytest.mark.parametrize(("state", "closes"), [("new", True), ("invalid", False)])
def test_closing_rule_written_by_nft_is_named(host: str, state: str, closes: bool) -> None:
    chain = f"chain FORWARD {{ type filter hook forward priority 0; ct state {state} counter drop; }}"
    run("ip", "netns", "exec", host, "nft", f"table ip filter {{ {chain}; }}")
    assert len(within(host, applied(host, FirewallPlan("weave")).describe_blocking_chains)) == closes


def test_no_foreign_chain_is_made(host: str) -> None:
    applied(host, FirewallPlan("weave", exposed={ONE: True}))
    assert within(host, lambda: readback.list_tables(Family.IP)) == ()
    assert run("ip", "netns", "exec", host, "cat", "/proc/net/ip_tables_names") == ""


def test_other_dropping_chains_are_named(host: str) -> None:
    rules = applied(host, FirewallPlan("weave"))
    assert within(host, rules.describe_blocking_chains) == []
    chain = "{ type filter hook forward priority 0 ; policy drop ; }"
    run("ip", "netns", "exec", host, "nft", "add", "table", "inet", "theirs")
    run("ip", "netns", "exec", host, "nft", "add", "chain", "inet", "theirs", "through", chain)
    (line,) = within(host, rules.describe_blocking_chains)
    remedy = "nft add rule inet theirs through iifname weave accept && "
    assert line.startswith(f"chain inet theirs through drops containers' packets: {remedy}")


def test_weave_net_ipsets_are_removed(host: str) -> None:
    needs("ipset")
    for name in ("weaver-no-masq-local", "weave-k?Z;25^M}|1s7P3|H9i;*;MhG", "weave-admins"):
        run("ip", "netns", "exec", host, "ipset", "create", name, "hash:net")
    assert set(within(host, lambda: remove_weave_net_rules("weave"))) == {
        "ipset weaver-no-masq-local",
        "ipset weave-k?Z;25^M}|1s7P3|H9i;*;MhG",
    }
    assert run("ip", "netns", "exec", host, "ipset", "list", "-n") == "weave-admins\n"


def test_packets_to_a_joined_bridge_are_not_masqueraded(host: str) -> None:
    """The rule is first in Docker's NAT chain, is added once, and is removed with the others."""
    works(host, "iptables")
    docker = ("POSTROUTING", "-s", "172.17.0.0/16", "!", "-o", "docker0", "-j", "MASQUERADE")
    iptables(host, "iptables", "-t", "nat", "-A", *docker)
    for _ in range(2):
        within(host, lambda: exempt_from_masquerade("weave"))
    rules = iptables(host, "iptables", "-t", "nat", "-S", "POSTROUTING").splitlines()
    assert rules[1:] == ["-A POSTROUTING -o weave -j ACCEPT", f"-A {' '.join(docker)}"]
    within(host, lambda: remove_weave_net_rules("weave"))
    assert iptables(host, "iptables", "-t", "nat", "-S", "POSTROUTING").splitlines()[1:] == rules[2:]


# --- effect on packets ---


@pytest.mark.parametrize("policy", ["ACCEPT", "DROP"])
def test_containers_reach_out_through_an_exposed_host(host: str, program: str, policy: str) -> None:
    """A container behind the bridge pings an outside host that has no route back, through NAT and FORWARD."""
    with namespace() as container, namespace() as outside_host:
        iptables(host, program, "-P", "FORWARD", policy)
        run("ip", "-n", host, "link", "add", "out", "type", "veth", "peer", "name", "eth0", "netns", outside_host)
        for place, link, address in ((host, "out", "192.0.2.1/24"), (outside_host, "eth0", "192.0.2.9/24")):
            run("ip", "-n", place, "addr", "add", address, "dev", link)
            run("ip", "-n", place, "link", "set", link, "up")
        run("ip", "netns", "exec", host, "sysctl", "-qw", "net.ipv4.ip_forward=1")
        within(host, lambda: attach(container, [IPv4Interface("10.32.0.9/12")]))
        rules = applied(host, FirewallPlan("weave"))
        within(host, lambda: expose_address(rules, ONE, True))
        run("ip", "-n", container, "route", "add", "default", "via", str(ONE.ip))
        run("ip", "netns", "exec", host, "ping", "-c", "1", "-W", "3", "10.32.0.9")
        run("ip", "netns", "exec", container, "ping", "-c", "1", "-W", "3", "192.0.2.9")
        within(host, lambda: hide_address(rules, ONE))
        assert "1 received" not in run("ip", "netns", "exec", container, "ping", "-c1", "-W1", "192.0.2.9", check=False)


def test_weave_net_rules_are_removed_and_user_rules_stay(host: str, program: str) -> None:
    """The rules of a 2.8 router are removed with its chains; a user's own rules about the bridge stay."""
    iptables(host, program, "-A", "FORWARD", "-i", "weave", "-j", "ACCEPT", "-m", "comment", "--comment", "mine")
    iptables(host, program, "-t", "nat", "-A", "POSTROUTING", "-o", "eth9", "-j", "MASQUERADE")
    iptables(host, program, "-A", "INPUT", "-i", "docker0", "-p", "tcp", "--dport", "80", "-j", "ACCEPT")
    for table in ("mangle", "nat", "filter"):
        iptables(host, program, "-t", table, "-S")
    before = iptables(host, program, "-S"), iptables(host, program, "-t", "nat", "-S")
    for capture in ("host1-exposed-no-npc", "kube-expect-npc-no-masq-local"):
        text = (ROOT / f"api/iptables.{capture}.txt").read_text()
        lines = [line for line in text.splitlines() if "--match-set" not in line]
        restore(host, program, "\n".join(lines).replace("\\'", "'") + "\n")
        iptables(host, program, "-A", "INPUT", "-i", "docker0", "-p", "tcp", "--dport", "80", "-j", "ACCEPT")
        for protocol, port, target in (("tcp", "6783", "DROP"), ("udp", "6784", "DROP"), ("udp", "53", "ACCEPT")):
            to = ("-i", "docker0", "-d", "172.17.0.1", "-p", protocol, "--dport", port)
            iptables(host, program, "-A", "INPUT", *to, "-j", target)
        iptables(host, program, "-A", "FORWARD", "-i", "weave", "-j", "ACCEPT", "-m", "comment", "--comment", "mine")
        iptables(host, program, "-t", "nat", "-A", "POSTROUTING", "-o", "eth9", "-j", "MASQUERADE")
        removed = within(host, lambda: remove_weave_net_rules("weave"))
        assert any("WEAVE-CANARY" in name for name in removed)
        assert (iptables(host, program, "-S"), iptables(host, program, "-t", "nat", "-S")) == before
        assert "WEAVE" not in iptables(host, program, "-t", "mangle", "-S")
        assert within(host, lambda: remove_weave_net_rules("weave")) == []
