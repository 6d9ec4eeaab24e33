"""weave-npc --standalone over the real CNI plugins, on one of two nodes. The test plays kubelet and runtime."""

import json
import re
import select
import signal
import socket
import time
from functools import partial

import pytest

from lab.kubernetes.other_networks import VXLAN_PORT, define_plugin, list_pod_cidrs
from lab.net import inside, run
from lab.router import socket_in, wait_until
from tests.weave_py.policy import frames
from tests.weave_py.policy.cluster_policies import ALL_NODES, cluster_policy, egress, ingress, namespace
from tests.weave_py.policy.daemons import Daemon, make_program, nft
from tests.weave_py.policy.site import Probe
from tests.weave_py.policy.standalone.bed import (
    ALL_WAYS,
    FREE,
    GATEWAY,
    NEW,
    REMOTE,
    THIRD,
    WAIT_S,
    Bed,
    add_ipv6,
    in_ipv6,
)
from weave_py.policy.kernel.cleanup import remove_tables
from weave_py.policy.kernel.flows import list_tracked_flows

pytestmark = pytest.mark.release
each_plugin = pytest.mark.parametrize("bed", ["bridge", "ptp"], indirect=True)


@each_plugin
def test_sandbox_is_closed_until_its_pod_is_known(bed: Bed) -> None:
    bed.start()
    wait_until("the gate exists", lambda: "gate" in nft(bed.place, "list tables"), WAIT_S)
    # The node's first sandboxes, and their bridge, appear while no weave-npc runs.
    bed.daemon.stop(signal.SIGKILL)
    bed.add_pod("shop/free", FREE)
    bed.add_sandbox(NEW)
    bed.expect_closed(*ALL_WAYS)
    bed.start()
    bed.expect_open((FREE, REMOTE))
    bed.expect_closed(*ALL_WAYS)
    # During a postStart hook, the status has no address.
    bed.put_pod("shop/new")
    bed.await_pod("shop/new")
    bed.expect_open(*ALL_WAYS)
    run(
        *inside(bed.place.hosts["n1"], "nft", "--check", "-f", "-"),
        stdin=nft(bed.place, "list table inet weave_npc_gate"),
    )
    bed.daemon.stop()
    bed.add_sandbox(THIRD, "shop/third")
    bed.place.on_host("n1", remove_tables)
    bed.expect_open((THIRD, FREE))
    assert "weave" not in nft(bed.place, "list tables")
    bed.expect_open(*ALL_WAYS)


@each_plugin
def test_new_sandbox_inherits_nothing_with_an_address(bed: Bed) -> None:
    def is_tracked(address: str) -> bool:
        return bool(bed.place.on_host("n1", lambda: list_tracked_flows([socket.inet_aton(address)])))

    bed.add_pod("shop/free", FREE)
    bed.add_pod("shop/old", NEW)
    bed.start()
    for source in (NEW, REMOTE):
        wait_until("a datagram arrives", lambda: bool(bed.list_arrivals((source, FREE))), WAIT_S)  # noqa: B023
        assert is_tracked(source)
    wait_until("the pod is published", lambda: "shop/old" in str(bed.objects.get("nodes", "n1")), WAIT_S)
    bed.remove_sandbox(NEW)
    bed.add_sandbox(NEW, "jail/new")
    bed.expect_closed(*ALL_WAYS)
    bed.objects.remove("pods", "remote", "shop")
    wait_until("the entries are gone", lambda: not is_tracked(NEW) and not is_tracked(REMOTE), 10)
    # The old pod's status still has the address.
    bed.start()
    bed.expect_closed(*ALL_WAYS)
    bed.put_pod("jail/new", NEW)
    bed.await_pod("jail/new")


@each_plugin
def test_deny_rules_match_gateways_and_unknown_pods(bed: Bed) -> None:
    unknown = "10.244.2.9"
    bed.add_pod("shop/free", FREE)
    bed.add_sandbox(unknown)
    bed.objects.put(
        "clusternetworkpolicies", cluster_policy("p", egress("Deny", ALL_NODES), ingress("Deny", namespace("jail")))
    )
    bed.start()
    bed.expect_open((REMOTE, FREE))
    bed.expect_closed((FREE, GATEWAY), (unknown, FREE))
    assert bed.list_arrivals((FREE, "10.244.1.255"), (FREE, "255.255.255.255")) == []
    assert ("spoofing" in bed.daemon.status()["network"]["limits"]) == (bed.plugin == "bridge")
    assert "checksum" in bed.daemon.status()["network"]["limits"]
    if bed.plugin == "ptp":
        bed.add_pod("jail/new", NEW)
        bed.await_pod("jail/new")
        assert bed.list_arrivals(*add_ipv6(((REMOTE, FREE), (FREE, REMOTE))), sender=NEW) == []


def test_recreated_bridge_passes_no_frame_around_the_rules(bed: Bed) -> None:
    bed.add_pod("shop/first", THIRD)
    bed.start()
    bed.remove_sandbox(THIRD)
    bed.run("ip link delete cni0")
    bed.add_pod("shop/free", FREE)
    bed.add_pod("jail/new", NEW)
    bed.await_pod("jail/new")
    bed.expect_open((FREE, REMOTE), (NEW, GATEWAY))
    for source, target in ((FREE, NEW), (NEW, FREE)):
        tagged = frames.tag_datagrams(source, target, {"none": b"", **frames.PRIORITY_TAGS, **frames.DEEP_TAGS})
        for name, ends in (("link-local", ("fe80::1", "fe80::2")), ("broadcast", (source, "10.244.1.255"))):
            tagged[name] = frames.make_datagram(*ends, frames.make_label(name))
        assert frames.find_arrivals(bed.place, source, target, tagged) == set()


@each_plugin
def test_pod_does_not_reach_the_tunnel_of_a_node(bed: Bed) -> None:
    bed.run(f"ip link add flannel.1 type vxlan id 1 dstport {VXLAN_PORT}")
    bed.run("ip address add 10.244.1.0 dev flannel.1")
    bed.add_pod("shop/free", FREE)
    bed.start()
    wait_until("the gate exists", lambda: "gate" in nft(bed.place, "list tables"), WAIT_S)
    targets = GATEWAY, bed.place.underlay.host(2).address, "10.244.2.1", REMOTE
    probes = [Probe(bed.place.pods[FREE], FREE, to, "UDP", port) for port in (VXLAN_PORT, 9) for to in targets]
    wanted = [False] * 4 + [True] * 4
    assert bed.place.reached(probes, wanted) == wanted
    assert "tunnel" in bed.daemon.status()["network"]["limits"]
    bed.run("ip link del flannel.1")
    bed.run("ip tuntap add flannel0 mode tun")
    bed.run("ip address add 10.244.1.0 dev flannel0")
    wait_until("it is reported", lambda: "flannel0 is not VXLAN" in str(bed.daemon.status()["degraded"]), WAIT_S)


@pytest.mark.parametrize("has_policy", [True, False], ids=["policy", "no-policy"])
def test_new_sandbox_is_open_on_request(bed: Bed, has_policy: bool) -> None:
    if not has_policy:
        bed.objects.remove("networkpolicies", "deny", "jail")
    bed.add_sandbox(NEW)
    bed.start("--startup=open")
    bed.expect_open((NEW, REMOTE), (REMOTE, NEW))
    assert "startup" in bed.daemon.status()["network"]["limits"]


def test_unknown_network_is_reported_and_keeps_working(bed: Bed) -> None:
    bed.add_pod("shop/free", FREE, isGateway=False)
    bed.start(wait=False)
    assert "leads to shop/free" in bed.await_problem("network")
    assert bed.daemon.fetch("/readyz")[0] == 503
    bed.add_sandbox(NEW, isGateway=False)
    bed.expect_open((NEW, FREE), (FREE, NEW))
    assert bed.daemon.ask({"ask": "check"})["answer"]
    bed.objects.put("nodes", {"metadata": {"name": "n1"}})
    wait_until("the reason changes", lambda: "no spec.podCIDRs" in bed.await_problem("network"), WAIT_S)


@each_plugin
def test_running_pod_stays_open_when_its_port_is_recognised_late(bed: Bed) -> None:
    node = bed.objects.get("nodes", "n1")
    bed.objects.put("nodes", node | {"spec": {}})
    bed.add_pod("shop/free", FREE)
    bed.put_pod("shop/pending")
    bed.start(wait=False)
    bed.await_problem("network")
    bed.objects.put("nodes", node)
    wait_until("the gate exists", lambda: "gate" in nft(bed.place, "list tables"), WAIT_S)
    bed.expect_open((FREE, REMOTE))


def test_status_names_what_interferes(bed: Bed) -> None:
    bed.add_pod("shop/free", FREE, ipMasq=True)
    nft(bed.place, "add table inet kube-network-policies; add table ip filter; add chain ip filter KUBE-ROUTER-FORWARD")
    bed.start("--bridge=weave", wait=False)
    assert "is cni0, not weave" in bed.await_problem("wrong-bridge")
    assert "kube-network-policies, chain KUBE-ROUTER" in bed.await_problem("second-controller", "warnings")
    bed.run("ip link add cilium_host master cni0 type veth peer name cilium_net")
    wait_until("both are named", lambda: bed.await_problem("network").count("cilium_host") == 2, WAIT_S)
    nft(bed.place, "delete table bridge weave_npc_gate")
    wait_until("the gate is back", lambda: nft(bed.place, "list tables").count("gate") == 2, WAIT_S)
    bed.expect_open((FREE, REMOTE))
    bed.await_problem("masquerade")
    bed.daemon.ask({"ask": "clear"})
    assert "weave" not in nft(bed.place, "list tables")


def test_pod_is_found_behind_its_interface_and_in_its_next_sandbox(bed: Bed) -> None:
    bed.add_pod("shop/vm", NEW)
    bed.put_pod("shop/pending")
    moves = "address flush dev eth0", "link add inner up type bridge", "link set eth0 master inner"
    for command in (*moves, f"address add {NEW}/24 dev inner", f"route add default via {GATEWAY}"):
        run("ip", "-n", bed.place.pods[NEW], *command.split())
    bed.start()
    wait_until("the port opens", lambda: bool(bed.list_arrivals((NEW, REMOTE))), WAIT_S)
    bed.remove_sandbox(NEW)
    bed.daemon.stop()
    bed.add_sandbox(NEW, "shop/vm")
    bed.expect_closed((NEW, REMOTE))
    bed.start()
    wait_until("the next port opens", lambda: bool(bed.list_arrivals((NEW, REMOTE))), WAIT_S)


@each_plugin
def test_closed_port_passes_no_link_local_broadcast_or_masqueraded_packet(bed: Bed) -> None:
    def list_ways() -> list[bool]:
        shown = bed.run(f"ip address show dev {bed.run(f'ip route get {NEW}').split()[2]}")
        link_local = re.findall("fe80[^/]+", shown)[0]
        with socket_in(pods[NEW], socket.SOCK_STREAM) as server, socket_in(pods[REMOTE], socket.SOCK_STREAM) as client:
            server.bind(("", 0))
            server.listen()
            client.settimeout(0.3)
            connects = client.connect_ex((NEW, server.getsockname()[1])) == 0
        return [connects, *(bool(bed.list_arrivals(("", to), sender=NEW)) for to in (link_local, "224.0.0.1"))]

    pods = bed.place.pods
    bed.start()
    wait_until("the gate exists", lambda: "gate" in nft(bed.place, "list tables"), WAIT_S)
    bed.daemon.stop()
    gate = nft(bed.place, "list table inet weave_npc_gate") + nft(bed.place, "list table bridge weave_npc_gate")
    bed.place.on_host("n1", remove_tables)
    bed.add_sandbox(NEW)
    nft(bed.place, "add table ip t; add chain ip t c { type nat hook postrouting priority 100; masquerade; }")
    wait_until("all ways are open", lambda: all(list_ways()), WAIT_S)
    run(*inside(bed.place.hosts["n1"], "nft", "-f", "-"), stdin=gate)
    assert not any(list_ways())


@pytest.mark.parametrize("bed", ["ptp"], indirect=True)
def test_second_range_is_reported(bed: Bed) -> None:
    bed.add_pod(
        "shop/free", FREE, ipam=define_plugin("ptp", (*list_pod_cidrs(1), "10.99.1.0/24"))["ipam"] | {"routes": []}
    )
    bed.start(wait=False)
    assert "10.99.1.1" in bed.await_problem("network")


def test_drop_policy_is_named_and_removal_restores_the_bridge(bed: Bed) -> None:
    bed.add_pod("shop/free", FREE)
    bed.add_pod("shop/new", NEW)
    nft(bed.place, "add table inet t; add chain inet t c { type filter hook forward priority 0; policy drop; }")
    bed.start()
    assert "chain inet t c" in bed.await_problem("forward-policy", "warnings")
    nft(bed.place, "delete table bridge weave_npc_borrowed")
    wait_until("the record is restored", lambda: "borrowed" in nft(bed.place, "list tables"), WAIT_S)
    bed.daemon.stop()
    bed.place.on_host("n1", remove_tables)
    bed.expect_open((FREE, NEW))


@each_plugin
def test_masquerading_behind_a_service_is_reported_unless_kube_proxy_asks_for_it(bed: Bed) -> None:
    def connect(port: int) -> None:
        assert bed.place.reached([Probe(bed.place.pods[FREE], FREE, "10.96.0.9", "TCP", port)], [True]) == [True]

    bed.add_pod("shop/free", FREE, ipMasq=True)
    rules = f"th dport 30000 meta mark set 0x4000; ip daddr 10.96.0.9 dnat to {REMOTE};"
    nft(bed.place, f"add table ip t; add chain ip t p {{ type nat hook prerouting priority -100; {rules} }}")
    bed.start()
    wait_until("the gate exists", lambda: "gate" in nft(bed.place, "list tables"), WAIT_S)
    connect(30000)
    with socket_in(bed.place.pods[FREE], socket.SOCK_DGRAM) as client:
        for _ in range(2):
            client.sendto(b"x", ("10.96.0.9", 30000))
    time.sleep(6)
    assert bed.daemon.ready()
    connect(80)
    bed.await_problem("masquerade")


def test_link_local_source_reaches_no_service(bed: Bed) -> None:
    def arrives() -> bool:
        client.sendto(b"x", ("fd00:96::1", 999))
        return bool(select.select([server], [], [], 0.5)[0] and server.recv(1))

    bed.add_pod("jail/new", NEW)
    rule = f"type nat hook prerouting priority -100; ip6 daddr fd00:96::1 dnat to {in_ipv6(REMOTE)};"
    nft(bed.place, f"add table ip6 t; add chain ip6 t p {{ {rule} }}")
    nft(bed.place, "add chain ip6 t c { type nat hook postrouting priority 100; ct status dnat masquerade; }")
    bed.add_pod("shop/free", FREE)
    bed.start()
    bed.expect_open((FREE, REMOTE), (NEW, GATEWAY))
    shown = run("ip", "-n", bed.place.pods[NEW], "address", "show", "eth0")
    with (
        socket_in(bed.place.pods[NEW], socket.SOCK_DGRAM, socket.AF_INET6) as client,
        socket_in(bed.place.pods[REMOTE], socket.SOCK_DGRAM, socket.AF_INET6) as server,
    ):
        server.bind(("", 999))
        client.bind((re.findall("fe80[^/]+", shown)[0], 0, 0, int(shown.split(":")[0])))
        assert not arrives()


@pytest.mark.parametrize("was_called", [True, False])
def test_new_pod_does_not_answer_what_was_sent_to_its_vacant_address(bed: Bed, was_called: bool) -> None:
    bed.add_pod("shop/free", FREE)
    bed.start("--established=keep")
    wait_until("the gate exists", lambda: "gate" in nft(bed.place, "list tables"), WAIT_S)
    with socket_in(bed.place.pods[REMOTE], socket.SOCK_DGRAM) as peer:
        peer.bind(("", 7946))
        if was_called:
            peer.sendto(b"x", (NEW, 7946))
        bed.add_pod("jail/new", NEW)
        bed.await_pod("jail/new")
        time.sleep(2)
        bed.expect_open((NEW, GATEWAY))
        with socket_in(bed.place.pods[NEW], socket.SOCK_DGRAM) as member:
            member.bind(("", 7946))
            member.sendto(b"x", (REMOTE, 7946))
            assert not select.select([peer], [], [], 0.5)[0]


def test_newer_sandbox_takes_the_address_of_one_that_outlasts_its_del(bed: Bed) -> None:
    bed.add_pod("shop/old", NEW)
    bed.start()
    bed.expect_open((NEW, REMOTE))
    run("ip", "-n", bed.place.pods[NEW], "address", "flush", "eth0")
    bed.run("ip neighbour flush dev cni0")
    bed.place.pods[THIRD] = bed.place.pods[NEW]
    bed.add_pod("jail/new", NEW)
    bed.expect_open((NEW, GATEWAY))
    bed.expect_closed((NEW, REMOTE), (REMOTE, NEW))
    assert nft(bed.place, "list set bridge weave_npc_gate open").count("veth") == 1


@pytest.mark.parametrize("way", ["remote-node-port", "other-address"])
def test_tunnel_is_closed_behind_a_node_port_and_with_any_address(bed: Bed, way: str) -> None:
    node, is_remote = bed.place.underlay.host(1).address, way == "remote-node-port"
    bed.run(f"ip link add tunnel type vxlan id 1 dstport {VXLAN_PORT}")
    bed.run(f"ip address add {'10.244.1.0' if is_remote else '172.30.0.1'} dev tunnel")
    rules = f"udp dport 30000 dnat to {node}:{VXLAN_PORT}; udp dport 30001 dnat to {node}:9;"
    nft(bed.place, f"add table ip t; add chain ip t p {{ type nat hook prerouting priority -100; {rules} }}")
    bed.add_pod("shop/free", FREE)
    bed.start()
    wait_until("the gate exists", lambda: "gate" in nft(bed.place, "list tables"), WAIT_S)
    client, ports = (REMOTE, (30000, 30001)) if is_remote else (FREE, (VXLAN_PORT, 9))
    probes = [Probe(bed.place.pods[client], client, node, "UDP", port) for port in ports]
    probes.append(Probe(bed.place.hosts["n2"], bed.place.underlay.host(2).address, node, "UDP", VXLAN_PORT))
    assert bed.place.reached(probes, [False, True, True]) == [False, True, True]
    assert "tunnel" in bed.daemon.status()["network"]["limits"]


def test_node_receives_the_broadcasts_of_its_other_bridges(bed: Bed) -> None:
    guest = bed.place.pods["172.30.0.2"] = bed.place.pods[REMOTE]
    bed.run("ip link add br0 up type bridge")
    bed.run("ip address add 172.30.0.1/24 dev br0")
    bed.run(f"ip link add lan0 up master br0 type veth peer name lan0 netns {guest}")
    run("ip", "-n", guest, "-batch", "-", stdin="link set lan0 up\naddress add 172.30.0.2/24 dev lan0\n")
    bed.add_pod("jail/new", NEW)
    bed.start()
    wait_until("a broadcast arrives", lambda: bool(bed.list_arrivals(("172.30.0.2", "172.30.0.255"))), WAIT_S)


def test_pods_without_results_are_reported_and_keep_their_policies(bed: Bed) -> None:
    bed.add_pod("shop/free", FREE)
    bed.add_pod("jail/new", NEW)
    for file in bed.results.iterdir():
        file.unlink()
    bed.add_pod("shop/third", THIRD)
    bed.start(wait=False)
    assert bed.await_problem("cni-results").count("veth") == 2
    wait_until("the gate exists", lambda: "gate" in nft(bed.place, "list tables"), WAIT_S)
    bed.expect_open((FREE, THIRD), (REMOTE, FREE))
    bed.expect_closed((NEW, FREE), (THIRD, NEW))


def test_open_startup_filters_a_pod_without_a_result_by_its_status(bed: Bed) -> None:
    bed.add_pod("shop/free", FREE)
    bed.start("--startup=open")
    bed.results = bed.results.with_name("elsewhere")
    bed.results.mkdir()
    bed.add_pod("jail/new", NEW)
    wait_until("the pod is filtered", lambda: not bed.list_arrivals((FREE, NEW)), WAIT_S)
    assert bed.daemon.ready(), "this came before the port's time for its result had ended"


def test_port_stays_closed_across_a_restart_until_its_result_is_written(bed: Bed) -> None:
    bed.add_pod("shop/free", FREE)
    bed.start()
    wait_until("the gate exists", lambda: "gate" in nft(bed.place, "list tables"), WAIT_S)
    bed.daemon.stop()
    bed.add_pod("shop/new", NEW)
    file = max(bed.results.iterdir())
    result = file.read_text()
    file.write_text("")
    bed.start()
    bed.await_pod("shop/free")
    bed.expect_closed(*ALL_WAYS)
    file.write_text(result)
    wait_until("the port opens", lambda: bool(bed.list_arrivals((NEW, REMOTE))), WAIT_S)


def test_annotations_of_a_static_pod_move_no_sandbox(bed: Bed) -> None:
    bed.add_pod("jail/new", NEW)
    bed.add_sandbox(FREE, "shop/free")
    for name, kinds in (("copy", ("hash", "mirror")), ("free", ("hash",))):
        annotations = {f"kubernetes.io/config.{kind}": "new" for kind in kinds}
        metadata = {"namespace": "shop", "name": name, "uid": name, "annotations": annotations}
        bed.objects.put("pods", {"metadata": metadata, "spec": {"nodeName": "n1"}})
    bed.start()
    bed.expect_closed((NEW, REMOTE), (REMOTE, NEW))
    bed.await_pod("jail/new")
    wait_until("the port opens", lambda: bool(bed.list_arrivals((FREE, REMOTE))), WAIT_S)


@pytest.mark.parametrize("address", ["10.77.0.2", THIRD])
def test_unrecorded_pod_of_a_former_network_is_reported_and_keeps_its_rules(bed: Bed, address: str) -> None:
    bed.add_pod("shop/free", FREE)
    bed.put_pod("jail/old", address)
    bed.start(wait=False)
    assert "leads to jail/old" in bed.await_problem("network")
    wait_until("it has rules", lambda: address in nft(bed.place, "list ruleset"), WAIT_S)


@each_plugin
def test_pods_beyond_the_pod_cidr_are_reported_and_keep_their_policies(bed: Bed) -> None:
    last, jailed, free = "10.244.1.127", "10.244.1.200", "10.244.1.201"
    bed.objects.put("nodes", bed.objects.get("nodes", "n1") | {"spec": {"podCIDRs": ["10.244.1.0/25"]}})
    for pod, address in (("jail/last", last), ("jail/new", jailed), ("shop/free", free)):
        bed.add_pod(pod, address)
    bed.start(wait=False)
    wait_until("the gate exists", lambda: "gate" in nft(bed.place, "list tables"), WAIT_S)
    bed.expect_open((free, REMOTE), (REMOTE, free))
    bed.expect_closed((jailed, free), (REMOTE, jailed), (last, free), (free, last), (free, jailed))
    assert f"{last}, {jailed}" in bed.await_problem("network")


def test_bridge_with_a_wider_subnet_is_reported_before_a_pod_leaves_the_pod_cidr(bed: Bed) -> None:
    bed.add_pod("shop/free", FREE)
    bed.run(f"ip address add {GATEWAY}/16 dev cni0")
    bed.start(wait=False)
    assert f"{GATEWAY}/16" in bed.await_problem("network")


def test_datagram_that_waits_for_arp_does_not_reach_the_next_pod(bed: Bed) -> None:
    bed.add_pod("shop/free", FREE)
    bed.add_sandbox(NEW, "jail/new")
    # No rule covers the address yet, and the node's one ARP request is lost.
    bed.run("sysctl -w net.ipv4.neigh.cni0.retrans_time_ms=600000")
    bed.run("ip neighbour flush dev cni0")
    run("ip", "-n", bed.place.pods[NEW], "link", "set", "eth0", "arp", "off")
    with socket_in(bed.place.pods[NEW], socket.SOCK_DGRAM) as server:
        server.bind(("", 999))
        with socket_in(bed.place.pods[REMOTE], socket.SOCK_DGRAM) as client:
            client.sendto(b"x", (NEW, 999))
            wait_until("it waits", lambda: "INCOMPLETE" in bed.run(f"ip neighbour show {NEW}"), WAIT_S)
        bed.start()
        wait_until("the gate exists", lambda: "gate" in nft(bed.place, "list tables"), WAIT_S)
        bed.put_pod("jail/new", NEW)
        listing = partial(nft, bed.place, "list set bridge weave_npc_gate open")
        wait_until("the port opens", lambda: listing().count("veth") == 2, WAIT_S)
        run("ip", "-n", bed.place.pods[NEW], "link", "set", "eth0", "arp", "on")
        bed.expect_open((NEW, GATEWAY))
        assert not select.select([server], [], [], 0)[0]


def test_link_local_address_of_the_bridge_is_no_second_range(bed: Bed) -> None:
    bed.add_pod("shop/free", FREE)
    bed.run("ip address add 169.254.3.4/16 dev cni0 scope global")
    bed.run("ip address add 10.99.1.1/24 dev cni0")
    bed.start(wait=False)
    assert "169.254" not in bed.await_problem("network")


def test_node_stays_ready_when_a_pod_with_a_second_network_ends(bed: Bed) -> None:
    bed.add_pod("shop/new", NEW)
    [first] = bed.results.iterdir()
    second = bed.results / "macvlan-net1"
    second.write_text(json.dumps(json.loads(first.read_text()) | {"ifName": "net1", "result": {}}))
    bed.start()
    # The port goes before its result. A later pod shows that weave-npc has seen each step.
    bed.remove_sandbox(NEW)
    bed.add_pod("shop/free", FREE)
    bed.await_pod("shop/free")
    first.unlink()
    bed.add_pod("shop/last", THIRD)
    bed.await_pod("shop/last")
    assert bed.daemon.ready()


@pytest.mark.parametrize(
    ("tested", "problem", "message"),
    [("leftover", "network", "leads to jail/old"), ("second interface", "cni-results", "recorded no pod")],
)
def test_result_of_a_tested_plugin_does_not_hide_a_pod_of_an_untested_one(bed: Bed, tested, problem, message) -> None:
    bed.add_pod("jail/old", NEW)
    [file] = bed.results.iterdir()
    document = json.loads(file.read_text())
    if tested == "leftover":
        bed.remove_sandbox(NEW)
    else:
        file.write_text(json.dumps(document | {"ifName": "net1"}))
    result = {"interfaces": [{"name": "cali1234"}], "ips": [{"address": "10.77.0.2/24"}]}
    (bed.results / "other-eth0").write_text(json.dumps(document | {"result": result}))
    bed.put_pod("jail/old", "10.77.0.2")
    bed.add_pod("shop/free", FREE)
    bed.start(wait=False)
    assert message in bed.await_problem(problem)
    assert not bed.daemon.ready()
    wait_until("the pod has rules", lambda: "10.77.0.2" in nft(bed.place, "list ruleset"), WAIT_S)


@pytest.mark.parametrize("bed", ["ptp"], indirect=True)
def test_removal_takes_no_other_device_for_a_bridge(bed: Bed) -> None:
    bed.add_pod("shop/free", FREE)
    bed.run("ip link add veth* type veth peer name other")
    bed.start()
    bed.daemon.ask({"ask": "clear"})
    assert "weave" not in nft(bed.place, "list tables")


_WITH_LATE_GATE = """
import asyncio
from weave_py.policy.standalone.component import StandaloneNetwork
from weave_py.programs.npc import main
async def write_late(self, write=StandaloneNetwork._write_gate):
    await asyncio.sleep(2)
    await write(self)
StandaloneNetwork._write_gate = write_late
main()
"""


def test_node_is_ready_only_once_its_gate_exists(bed: Bed, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Daemon, "program", ("-c", _WITH_LATE_GATE))
    bed.start()
    assert "gate" in nft(bed.place, "list tables")


@pytest.mark.parametrize("is_silent", [False, True])
@pytest.mark.usefixtures("lasting_stalls")
def test_new_pod_stays_closed_while_a_watch_lacks_its_policy(bed: Bed, is_silent: bool) -> None:
    bed.add_pod("shop/free", FREE)
    bed.start()
    if is_silent:
        bed.api.stall_watches("networkpolicies")
    else:
        bed.api.fail(503, path="/apis/networking.k8s.io/v1/networkpolicies", times=1000)
        bed.api.reset_watches()
        wait_until("the watch fails", lambda: "watching networkpolicies" in bed.daemon.log, WAIT_S)
    deny = {"metadata": {"name": "deny", "namespace": "town"}, "spec": {"podSelector": {}}}
    bed.objects.put("namespaces", {"metadata": {"name": "town"}})
    bed.objects.put("networkpolicies", deny)
    bed.add_pod("town/new", NEW)
    bed.await_pod("town/new")
    bed.add_pod("shop/third", THIRD)
    bed.await_pod("shop/third")
    bed.expect_open((FREE, REMOTE), (FREE, THIRD))
    bed.expect_closed((FREE, NEW))
    bed.objects.remove("networkpolicies", "deny", "town")
    wait_until("the port opens", lambda: bool(bed.list_arrivals((FREE, NEW))), WAIT_S)


def test_restart_without_lists_of_policies_neither_opens_nor_closes_a_pod(bed: Bed) -> None:
    bed.api.fail(503, path="/shop/networkpolicies", times=1000)
    bed.add_pod("shop/free", FREE)
    bed.start()
    bed.add_pod("shop/new", NEW)
    bed.start()
    bed.expect_open((FREE, REMOTE))
    bed.expect_closed(*ALL_WAYS)


@pytest.mark.usefixtures("lasting_stalls")
def test_pod_does_not_answer_what_was_sent_while_it_waited_for_its_policy(bed: Bed) -> None:
    deny = bed.objects.get("networkpolicies", "deny", "jail")
    bed.objects.remove("networkpolicies", "deny", "jail")
    bed.objects.put("networkpolicies", {"metadata": {"name": "deny", "namespace": "town"}, "spec": deny["spec"]})
    bed.start("--established=keep")
    bed.api.stall_watches("networkpolicies")
    bed.objects.put("networkpolicies", deny)
    bed.add_pod("jail/new", NEW)
    bed.await_pod("jail/new")
    # Once a later pod is open, any purge for the first one is over.
    bed.add_pod("shop/free", FREE)
    bed.expect_open((FREE, REMOTE))
    with (
        socket_in(bed.place.pods[REMOTE], socket.SOCK_DGRAM) as peer,
        socket_in(bed.place.pods[NEW], socket.SOCK_DGRAM) as member,
    ):
        member.bind(("", 7946))
        peer.sendto(b"early", (NEW, 7946))
        bed.api.reset_watches()
        wait_until("the port opens", lambda: bool(bed.list_arrivals((NEW, GATEWAY))), WAIT_S)
        member.sendto(b"reply", (REMOTE, peer.getsockname()[1]))
        assert not select.select([peer], [], [], 0.3)[0]


def test_new_pod_opens_although_the_watch_of_pods_has_stalled(bed: Bed, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Daemon, "program", make_program(watch_stalled_after=0.2, api_check_interval=0.1))
    bed.start()
    bed.add_sandbox(FREE, "shop/free")
    wait_until("its Pod is missed", lambda: sum("/pods/free" in one.path for one in bed.api.requests) > 1, WAIT_S)
    assert "the watch has stopped" not in bed.daemon.log
    bed.api.stall_watches("pods")
    bed.api.hang(path="watch=")
    bed.put_pod("shop/free", FREE)
    bed.await_pod("shop/free")
    bed.expect_open((FREE, REMOTE))
