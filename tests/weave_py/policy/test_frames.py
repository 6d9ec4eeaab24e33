"""No frame that a pod would accept as IP passes a Deny rule: neither behind a VLAN tag, nor by an exemption.

The pods have no anti-spoofing filter, like plain containers and those of Weave Net 2.8.
"""

import contextlib
import select
import socket
import struct
from collections.abc import Iterator
from ipaddress import ip_address, ip_network
from typing import Any

import pytest

from lab.net import inside, run
from lab.router import socket_in, wait_until, weave
from tests.clusters import cluster, mesh_links
from tests.e2e.fast_links import all_direct, all_fast
from tests.namespaces import within
from tests.weave_py.policy import daemons
from tests.weave_py.policy.cases import FIXTURES, Cluster, policy
from tests.weave_py.policy.cluster_policies import EVERYWHERE, cluster_policy, egress, ingress, namespace
from tests.weave_py.policy.frames import (
    DEEP_TAGS,
    ICMP6,
    PORT,
    PRIORITY_TAGS,
    VLAN_TAGS,
    find_arrivals,
    get_mac,
    make_datagram,
    make_label,
    make_packet,
    tag_datagrams,
)
from tests.weave_py.policy.nodes_kernel import Node
from tests.weave_py.policy.site import BRIDGE, Probe, Site
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.compiler.plan import Hook
from weave_py.policy.model.cluster import Model
from weave_py.router.bridge.firewall.rules import remove_policy_rules

pytestmark = pytest.mark.release

Document = dict[str, Any]

# shop/db, shop/front and ops/front run on n1, and blog/front on n2.
DB, FRONT = ("10.32.1.3", "fd00:32:1::3"), ("10.32.1.1", "fd00:32:1::1")
NEAR, FAR = ("10.32.3.1", "fd00:32:3::1"), ("10.32.2.1", "fd00:32:2::1")
OUTSIDE = "2001:db8:9::9"
TAGS = PRIORITY_TAGS | VLAN_TAGS
UNTAGGED = {"untagged": b""}
_ONLY_DB = {
    "pods": {"podSelector": {"matchLabels": {"app": "db"}}, "namespaceSelector": namespace("shop")["namespaces"]}
}
_ISOLATE = policy("front", {"matchLabels": {"app": "nobody"}})
_DENY_INGRESS = cluster_policy("in", ingress("Deny", {"namespaces": {}}), subject=_ONLY_DB)
_DENY_EGRESS = cluster_policy("out", egress("Deny", EVERYWHERE), subject=_ONLY_DB)
_CHOSEN, _SOLICITED_DB = ("239.1.2.3", "ff02::fb"), "ff02::1:ff00:3"
_GROUPS = {*_CHOSEN, _SOLICITED_DB, "ff02::1", "224.0.0.1", "255.255.255.255", "10.32.255.255"}
_PATHS = {
    "fast paths off": ("--flow-cache=off", "--direct-routing=off"),
    "fast paths on": ("--flow-cache=on", "--direct-routing=auto"),
}


@pytest.fixture(scope="module", params=_PATHS)
def place(request: pytest.FixtureRequest) -> Iterator[Site]:
    with cluster(fastdp=True) as testbed:
        testbed.start_all(2, "--expect-npc", *_PATHS[request.param])
        testbed.await_links(mesh_links(2))
        testbed.await_routes()
        wait_until("the link uses fastdp", lambda: all_fast(testbed), 60)
        made = Site(testbed.underlay, {name: node["ips"] for name, node in FIXTURES["base"]["nodes"].items()}, mtu=1376)
        made.make([OUTSIDE])
        made.give_addresses()
        for number in (1, 2):
            weave(testbed.underlay.host(number), "expose", f"10.32.0.{number}/16")
        for node, addresses in (("n1", DB), ("n1", FRONT), ("n1", NEAR), ("n2", FAR)):
            made.add_pod(node, addresses)

        def is_accelerated() -> bool:
            ports = {
                port for router in testbed.routers.values() for port in router.report()["FlowCache"]["Ports"] or ()
            }
            return ports == set(made.ports.values()) and all_direct(testbed)

        if request.param == "fast paths on":
            wait_until("the fast paths serve all pods", is_accelerated, 60)
        yield made


@contextlib.contextmanager
def enforce(
    place: Site, *documents: Document, knows_ports: bool = True, **options: Any
) -> Iterator[tuple[Node, Cluster, Model]]:
    """Enforce policies on n1 alone, so that n2 stands for a host with an earlier release."""
    model = Model()
    objects = Cluster({"fixture": "base", "policies": []}, model)
    model.set_pod_networks((ip_network("10.32.0.0/16"),))
    if knows_ports:
        model.ports = {place.ports[pod[0]]: tuple(ip_address(one).packed for one in pod) for pod in (DB, FRONT, NEAR)}
    with contextlib.closing(Node(place, "n1", model, Options(**options))) as node:
        node.start(model.take_dirty())
        for document in documents:
            objects.apply(document.get("kind", "NetworkPolicy"), document)
            node.follow(model.take_dirty())
        node.check()
        yield node, objects, model


def find_tagged(place: Site, source: str, target: str, tags: dict[str, bytes]) -> set[str]:
    return find_arrivals(place, source, target, tag_datagrams(source, target, tags))


def list_accepted(place: Site, source: str, target: str, frames: dict[str, bytes]) -> set[str]:
    """The frames whose datagram a socket of the target receives."""
    family = socket.AF_INET6 if ":" in target else socket.AF_INET
    with socket_in(place.pods[target], socket.SOCK_DGRAM, family) as sock:
        sock.bind((target, PORT))
        find_arrivals(place, source, target, frames)
        received = set()
        while select.select([sock], [], [], 0)[0]:
            received.add(sock.recv(100))
    return {name for name in frames if make_label(name) in received}


@pytest.mark.parametrize("family", [0, 1], ids=["IPv4", "IPv6"])
@pytest.mark.parametrize(
    ("document", "is_egress"),
    [(_ISOLATE, False), (_DENY_INGRESS, False), (_DENY_EGRESS, True)],
    ids=["isolated", "in", "out"],
)
def test_tagged_frames_pass_no_policy(place: Site, document: Document, is_egress: bool, family: int) -> None:
    pairs = [(DB[family], other[family]) if is_egress else (other[family], DB[family]) for other in (NEAR, FAR)]
    every = UNTAGGED | TAGS | DEEP_TAGS
    for pair in pairs:
        assert find_tagged(place, *pair, every) == set(every)
    with enforce(place, document):
        for pair in pairs:
            assert find_tagged(place, *pair, TAGS | DEEP_TAGS) == set()
        for pair in ((NEAR, FRONT), (NEAR, FAR), (FAR, NEAR)):
            assert find_tagged(place, pair[0][family], pair[1][family], TAGS) == set(TAGS)


@pytest.mark.parametrize("family", [0, 1], ids=["IPv4", "IPv6"])
def test_pod_accepts_no_other_encapsulation_as_ip(place: Site, family: int) -> None:
    """The bridge forwards these frames too without the IP hooks."""
    source, target = NEAR[family], DB[family]

    def wrap(name: str, header: str, *, keeps_type: bool = False) -> bytes:
        return bytes.fromhex(header) + make_datagram(source, target, make_label(name))[0 if keeps_type else 2 :]

    others = {
        "0x9100": wrap("0x9100", "91000000", keeps_type=True),
        "SNAP": wrap("SNAP", "0050aaaa03000000", keeps_type=True),
        "802.1H": wrap("802.1H", "0050aaaa030000f8", keeps_type=True),
        "PPPoE": wrap("PPPoE", "8864110000010040" + ("0021", "0057")[family]),
        "MPLS": wrap("MPLS", "8847" + ("00000140", "00002140")[family]),
        "ARP": wrap("ARP", "0806"),
        "other family": wrap("other family", ("86dd", "0800")[family]),
    }
    frames = others | tag_datagrams(source, target, PRIORITY_TAGS)
    assert list_accepted(place, source, target, frames) == set(PRIORITY_TAGS)
    with enforce(place, _DENY_INGRESS):
        assert list_accepted(place, source, target, frames) == set()


def test_tags_hide_no_link_local_or_unknown_address(place: Site) -> None:
    for source, destination in (("fe80::a", FRONT[1]), ("::", FRONT[1]), (NEAR[1], "febf::db")):
        frames = tag_datagrams(source, destination, TAGS)
        solicitation = make_packet(source, destination, ICMP6, bytes((135, 0, 0, 0)) + make_label("ND"), 255)
        frames["ND"] = TAGS["VLAN 5"] + solicitation
        assert find_arrivals(place, NEAR[0], FRONT[0], frames) == set(frames)
        with enforce(place, _ISOLATE):
            assert find_arrivals(place, NEAR[0], FRONT[0], frames) == set(frames)
            assert find_arrivals(place, NEAR[0], DB[0], frames) == {"ND"}
            assert find_arrivals(place, DB[0], NEAR[0], frames) == {"ND"}
        with enforce(place, _ISOLATE, knows_ports=False):
            assert find_arrivals(place, NEAR[0], FRONT[0], frames) == {"ND"}
    with enforce(place, closed=(ip_network("10.32.0.0/12"),)):
        assert find_arrivals(place, NEAR[0], FRONT[0], tag_datagrams(NEAR[0], "10.32.9.9", TAGS)) == set()


def test_only_dhcp_is_sent_from_the_unspecified_address(place: Site) -> None:
    frames = {
        name: tag + make_datagram("0.0.0.0", "255.255.255.255", make_label(name), port)
        for name, tag, port in (("DHCP", b"", 67), ("other", b"", PORT), *((name, TAGS[name], PORT) for name in TAGS))
    }
    with enforce(place, _DENY_EGRESS), socket_in(place.hosts["n1"], socket.SOCK_DGRAM) as on_node:
        on_node.bind(("", PORT))
        for target in (NEAR, FAR):
            assert find_arrivals(place, DB[0], target[0], frames, b"\xff" * 6) == {"DHCP"}
        assert not select.select([on_node], [], [], 0)[0]


def list_received_groups(
    place: Site, sender: tuple[str, str], target: tuple[str, str], tag: bytes = b"", port: int = PORT, source6: str = ""
) -> set[str]:
    """The groups whose datagram a wildcard socket receives, in a frame to all or in one to its own MAC address."""
    received = set()
    with contextlib.ExitStack() as stack:
        sock4, sock6 = (
            stack.enter_context(socket_in(place.pods[target[0]], socket.SOCK_DGRAM, family))
            for family in (socket.AF_INET, socket.AF_INET6)
        )
        sock6.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        index = within(place.pods[target[0]], lambda: socket.if_nametoindex("eth0"))
        sock4.setsockopt(
            socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, b"".join(map(socket.inet_aton, (_CHOSEN[0], target[0])))
        )
        sock6.setsockopt(
            socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, struct.pack("16sI", ip_address(_CHOSEN[1]).packed, index)
        )
        for sock in (sock4, sock6):
            sock.bind(("", port))
        frames = {
            group: tag
            + make_datagram((source6 or sender[1]) if ":" in group else sender[0], group, group.encode(), port)
            for group in _GROUPS
        }
        for mac in (b"\xff" * 6, b""):
            find_arrivals(place, sender[0], target[0], frames, mac)
        while ready := select.select([sock4, sock6], [], [], 0)[0]:
            received.add(ready[0].recv(100).decode())
    return received


@pytest.mark.parametrize("hook", [Hook.FORWARD, Hook.POSTROUTING])
def test_deny_rule_applies_to_each_pods_copy_of_group_traffic(place: Site, hook: Hook) -> None:
    def deny(*peers: str, **fields: Any) -> Document:
        return cluster_policy("in", ingress("Deny", *map(namespace, peers), **fields), subject=_ONLY_DB)

    with enforce(place, deny("ops", "blog"), hook=hook):
        for sender in (NEAR, FAR):
            assert list_received_groups(place, sender, DB) == set()
            assert list_received_groups(place, sender, FRONT) == _GROUPS - {_SOLICITED_DB}
        assert list_received_groups(place, FRONT, DB) == _GROUPS
        assert list_received_groups(place, FRONT, DB, source6="fe80::5") == {one for one in _GROUPS if "." in one}
        for tag in ("802.1Q", "two tags"):
            assert list_received_groups(place, NEAR, DB, TAGS[tag]) == set()
            assert list_received_groups(place, NEAR, FRONT, TAGS[tag], source6="fe80::5") == _GROUPS - {_SOLICITED_DB}
        exempt = {
            "IGMP": make_packet(
                NEAR[0], "224.0.0.1", socket.IPPROTO_IGMP, b"\x11\x64" + bytes(6) + make_label("IGMP"), 1
            ),
            "MLD": make_packet("fe80::5", "ff02::1", ICMP6, b"\x82" + bytes(23) + make_label("MLD"), 1),
            "ND": make_packet(NEAR[1], _SOLICITED_DB, ICMP6, b"\x87" + bytes(23) + make_label("ND"), 255),
        }
        others = {
            "DHCP": make_datagram("0.0.0.0", "255.255.255.255", make_label("DHCP"), 67),
            "invalid": make_packet(NEAR[0], "224.0.0.1", socket.IPPROTO_ICMP, bytes(8) + make_label("invalid")),
        }
        assert find_arrivals(place, NEAR[0], DB[0], exempt | others) == set(exempt)
    with enforce(place, deny("ops", protocols=[{"udp": {"destinationPort": {"number": PORT}}}]), hook=hook):
        assert list_received_groups(place, NEAR, DB) == set()
        assert list_received_groups(place, NEAR, DB, port=PORT + 1) == _GROUPS


def test_isolated_pod_receives_only_the_groups_that_a_rule_allows(place: Site) -> None:
    unrelated = cluster_policy("in", ingress("Deny", namespace("blog")), subject=_ONLY_DB)
    for documents in ((_ISOLATE,), (_ISOLATE, unrelated)):
        with enforce(place, *documents):
            assert list_received_groups(place, NEAR, DB) == set()
            assert list_received_groups(place, NEAR, DB, source6="fe80::5") == set()
    allow = policy("front", {"matchLabels": {"app": "front"}})
    allow["spec"]["ingress"][0]["ports"] = [{"protocol": "UDP", "port": PORT}]
    with enforce(place, allow):
        assert list_received_groups(place, FRONT, DB) == _GROUPS


@contextlib.contextmanager
def add_address(namespace: str, cidr: str) -> Iterator[None]:
    run("ip", "-n", namespace, "address", "add", cidr, "dev", "eth0")
    try:
        yield
    finally:
        run("ip", "-n", namespace, "address", "del", cidr, "dev", "eth0")


def test_broadcast_to_a_subnet_that_the_bridge_lacks_is_judged(place: Site) -> None:
    def list_arrivals(sender: tuple[str, str], tags: dict[str, bytes]) -> list[set[str]]:
        frames = tag_datagrams(sender[0], "10.32.1.255", tags)
        return [find_arrivals(place, sender[0], DB[0], frames, mac) for mac in (b"", b"\xff" * 6)]

    assert list_arrivals(FAR, UNTAGGED | TAGS) == [{*UNTAGGED, *TAGS}] * 2
    with enforce(place, cluster_policy("in", ingress("Deny", *map(namespace, ("ops", "blog"))), subject=_ONLY_DB)):
        assert list_arrivals(NEAR, UNTAGGED | TAGS) == list_arrivals(FAR, UNTAGGED | TAGS) == [set()] * 2
        assert list_arrivals(FRONT, UNTAGGED) == [set(UNTAGGED)] * 2


def test_copy_for_one_pod_creates_no_conntrack_entry_for_another(place: Site) -> None:
    """The address of shop/db is the last of a /30 around that of shop/front."""
    unrelated = cluster_policy("all", ingress("Deny", namespace("blog")))
    frames = {"flooded": make_datagram(NEAR[0], DB[0], make_label("flooded"), PORT + 7)}
    with enforce(place, _DENY_INGRESS, unrelated):
        assert find_arrivals(place, NEAR[0], FRONT[0], frames, b"\xff" * 6) == set()
        assert f"dport={PORT + 7} " not in run(*inside(place.hosts["n1"], "cat", "/proc/net/nf_conntrack"))


def test_replies_reach_an_address_that_could_be_a_broadcast_address(place: Site) -> None:
    floating = "10.32.1.7"
    with enforce(place, _ISOLATE) as (node, _, model), add_address(place.pods[DB[0]], f"{floating}/16"):
        model.set_pod_networks((ip_network("10.32.0.0/16"), ip_network("10.32.1.0/30")))
        node.follow(model.take_dirty())
        probes = [
            Probe(place.pods[DB[0]], source, NEAR[0], protocol, PORT + 8)
            for source in (DB[0], floating)
            for protocol in ("TCP", "ICMP")
        ]
        assert place.reached(probes, [True] * 4) == [True] * 4


def test_group_traffic_reaches_no_unknown_port_that_might_be_denied_it(place: Site) -> None:
    with enforce(place, _ISOLATE, knows_ports=False):
        assert list_received_groups(place, NEAR, DB) == set()
    with enforce(place, _DENY_INGRESS) as (node, _, model):
        model.ports = {port: addresses for port, addresses in model.ports.items() if port != place.ports[DB[0]]}
        node.follow(model.take_dirty())
        node.check()
        saved = run(*inside(place.hosts["n1"], "nft", "list", "table", "bridge", "weave_npc"))
        run(*inside(place.hosts["n1"], "nft", "-f", "-"), stdin=f"delete table bridge weave_npc\n{saved}")
        for tag in (b"", TAGS["802.1Q"], TAGS["two tags"]):
            assert list_received_groups(place, NEAR, DB, tag) == set()
        assert list_received_groups(place, NEAR, FRONT) == _GROUPS - {_SOLICITED_DB}


def test_receiver_changes_only_elements_of_the_policy_table(place: Site) -> None:
    """A port appears, and then two ports keep their tags and swap their addresses."""
    isolate_all = {**_ISOLATE, "spec": {"podSelector": {}}}
    with enforce(place, isolate_all) as (node, _, model):
        ports, db, front = model.ports, place.ports[DB[0]], place.ports[FRONT[0]]
        chains = dict(node.planner.plan.chains)
        for step in ({front: ports[front]}, ports, {db: ports[front], front: ports[db]}):
            model.ports = step
            node.follow(model.take_dirty())
            node.check()
            assert node.planner.plan.chains == chains


@pytest.mark.parametrize("is_denied", [False, True])
def test_lingering_pod_receives_the_same_groups_and_tags(place: Site, is_denied: bool) -> None:
    with enforce(place, *[_DENY_INGRESS] * is_denied) as (node, _, model):
        model.admit("shop", "db", "", model.addresses(("shop", "db")))
        model.delete_pod(("shop", "db"))
        node.follow(model.take_dirty())
        node.check()
        assert list_received_groups(place, NEAR, DB) == (set() if is_denied else _GROUPS)
        assert find_tagged(place, NEAR[0], DB[0], TAGS) == (set() if is_denied else set(TAGS))


def test_saved_ruleset_judges_group_traffic_alike(place: Site) -> None:
    deny = cluster_policy("in", ingress("Deny", namespace("ops")), subject=_ONLY_DB)
    allow = policy("front", {"matchLabels": {"app": "front"}})
    allow["spec"]["ingress"][0]["ports"] = [{"protocol": "UDP", "port": PORT}]
    with enforce(place, allow, deny):
        for family in ("bridge", "inet"):
            saved = run(*inside(place.hosts["n1"], "nft", "list", "table", family, "weave_npc"))
            run(*inside(place.hosts["n1"], "nft", "-f", "-"), stdin=f"delete table {family} weave_npc\n{saved}")
        assert list_received_groups(place, NEAR, DB) == set()
        assert list_received_groups(place, FRONT, DB) == _GROUPS


def make_icmp6(destination: str, kind: int, hops: int) -> bytes:
    body = struct.pack(">B23x", kind) + make_label(f"{kind} {hops}")
    return make_packet(DB[1], destination, ICMP6, body, hops)


@pytest.mark.parametrize("hook", [Hook.FORWARD, Hook.POSTROUTING])
def test_discovery_is_exempt_only_on_the_link(place: Site, hook: Hook) -> None:
    listening, neighbours = (130, 131, 132, 143), range(133, 138)
    cases = [(kind, hops) for kind in (*listening, *neighbours) for hops in (1, 2, 64, 255)]
    to_pod, to_group, to_outside = (
        {f"{kind} {hops}": make_icmp6(destination, kind, hops) for kind, hops in cases}
        for destination in (NEAR[1], "ff02::1", OUTSIDE)
    )
    on_link = {f"{kind} 255" for kind in neighbours}
    # With its next hop known, the node queues none of the packets.
    assert place.reached([Probe(place.pods[DB[1]], DB[1], OUTSIDE, "ICMP")], [True]) == [True]
    with (
        enforce(place, _DENY_EGRESS, hook=hook),
        socket_in(place.pods[DB[1]], socket.SOCK_RAW, socket.AF_PACKET) as sender,
        within(place.outside, lambda: socket.socket(socket.AF_INET6, socket.SOCK_RAW, ICMP6)) as outside,
    ):
        assert find_arrivals(place, DB[1], NEAR[1], to_pod) == on_link
        group_mac = bytes.fromhex("333300000001")
        assert find_arrivals(place, DB[1], NEAR[1], to_group, group_mac) == on_link | {
            f"{kind} 1" for kind in listening
        }
        outside.bind((OUTSIDE, 0))
        sender.bind(("eth0", 0))
        for frame in to_outside.values():
            sender.send(get_mac(place.hosts["n1"], BRIDGE) + get_mac(place.pods[DB[1]]) + frame)
        assert place.reached([Probe(place.pods[NEAR[1]], NEAR[1], OUTSIDE, "TCP", PORT)], [True]) == [True]
        while select.select([outside], [], [], 0)[0]:
            assert outside.recvfrom(2048)[1][0] != DB[1]


def test_table_follows_the_pods_and_is_audited_reloaded_and_removed(place: Site) -> None:
    def nft(*words: str, stdin: str | None = None) -> str:
        return run(*inside(place.hosts["n1"], "nft", *words), stdin=stdin)

    everybody = cluster_policy("all", ingress("Deny", namespace("blog")))
    with enforce(place, _ISOLATE, everybody, closed=(ip_network("fd00:99::/36"),)) as (node, objects, model):
        assert find_tagged(place, NEAR[0], FRONT[0], TAGS) == set()
        objects.delete("ClusterNetworkPolicy", "", "all")
        node.follow(model.take_dirty())
        node.check()
        saved = nft("list", "table", "bridge", "weave_npc")
        nft("delete", "table", "bridge", "weave_npc")
        assert node.table.audit(node.plan) == ["table bridge weave_npc: the table is gone"]
        nft("-f", "-", stdin=saved)
        assert find_tagged(place, NEAR[0], FRONT[0], TAGS) == set(TAGS)
        assert find_tagged(place, NEAR[0], DB[0], TAGS) == set()
    assert "weave_npc" not in nft("list", "tables", "bridge")
    with enforce(place, _ISOLATE) as (node, objects, model):
        objects.delete("NetworkPolicy", "shop", "front")
        node.follow(model.take_dirty())
        assert "weave_npc" not in nft("list", "tables", "bridge")


def test_daemon_reports_tagged_frames_and_restores_the_table(place: Site) -> None:
    def is_logged() -> bool:
        assert find_tagged(place, NEAR[0], DB[0], TAGS) == set()
        return "policies: vlan-tag)" in daemon.log

    with daemons.cluster(place) as (server, url):
        server.objects.put("networkpolicies", _ISOLATE)
        with daemons.daemons(place, url, nodes=("n1",)) as (daemon,):
            wait_until("the drop is logged", is_logged, 30)
            run(*inside(place.hosts["n1"], "nft", "delete", "table", "bridge", "weave_npc"))
            wait_until("the table is restored", lambda: not find_tagged(place, NEAR[0], DB[0], TAGS), 30)
            daemon.stop()
            assert "table bridge weave_npc" in place.on_host("n1", remove_policy_rules)
