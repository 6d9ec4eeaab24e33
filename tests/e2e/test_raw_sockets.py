"""A pod with `hostNetwork` and CAP_NET_RAW has no frame encapsulated. The cases with ESP need `script/test-guest`.

Host 1 is a node. Host 2 is a plain host, which has no guard, and so shows that the same frames would arrive.
"""

import contextlib
import errno
import os
import select
import socket
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_address

import pytest

from fastdp.codec import make_vni
from fastdp.ipsec import find_esp_problem
from lab.net import inside, run
from lab.router import peer_name, socket_in, wait_until, weave
from lab.traffic import ping, send_tcp_stream
from linux.netlink.rtnetlink import Rtnetlink
from linux.sysctl import disable_ipv6
from tests import raw_senders
from tests.cgroups import create_cgroup, enter_cgroup
from tests.clusters import Cluster, cluster
from tests.e2e.fast_links import NO_BPF, all_fast, fastdp
from tests.namespaces import within
from tests.weave_py.policy.frames import PORT, get_mac, make_datagram

NODE, PLAIN_HOST = 1, 2
BROADCAST = b"\xff" * 6
# Emulated machines are slow.
TIMEOUT_S = 60.0
_NO_ESP = find_esp_problem()
_NEEDS_ESP = pytest.mark.skipif(bool(_NO_ESP), reason=f"no ESP: {_NO_ESP}")
_ETH_P_ALL = 3
# A kernel without ESP runs the same programs for a trusted subnet.
_FLAGS = {"sleeve": ["--no-fastdp"], "VXLAN": ["--trusted-subnets=0.0.0.0/0", "--flow-cache=off"], "ESP": []}
_WITHOUT_PASSWORD = {"flow cache": ["--flow-cache=on"], "direct": ["--flow-cache=on", "--direct-routing=auto"]}
_FLAGS |= _WITHOUT_PASSWORD
_NEEDS_XDP = pytest.mark.skipif(not raw_senders.has_xdp_sockets(), reason="no XDP sockets")
THROUGH_TC = [raw_senders.send_plainly, raw_senders.send_in_segments]
SENDERS = [*THROUGH_TC, raw_senders.send_past_qdisc, pytest.param(raw_senders.send_by_xdp, marks=_NEEDS_XDP)]


@dataclass(frozen=True)
class Mesh:
    testbed: Cluster
    containers: dict[int, str]
    tunnel: str

    def get_host(self, number):
        return self.testbed.underlay.host(number).namespace

    def delivers(self, number, send, interface, mac=None, *, sender=None, source=None, port=PORT):
        """Whether a datagram with the source of a host's container reaches the other container before a later ping."""
        other, payload = 3 - number, os.urandom(16)
        macs = (mac or get_mac(self.containers[other], "ethwe")) + (source or get_mac(self.get_host(number), "weave"))
        frame = macs + make_datagram(f"10.32.0.{number}", f"10.32.0.{other}", payload * 40, port)
        with socket_in(self.containers[other], socket.SOCK_RAW, socket.AF_PACKET) as receiver:
            receiver.bind(("ethwe", _ETH_P_ALL))
            try:
                within(sender or self.get_host(number), partial(send, interface, frame))
            except OSError as error:
                if error.errno not in (errno.ENOBUFS, errno.EBUSY):
                    raise
            wait_until("the tunnel works", lambda: ping(self.get_host(number), f"10.32.0.{other}"), TIMEOUT_S)
            while select.select([receiver], [], [], 0)[0]:
                if payload in receiver.recv(2048):
                    return True
        return False

    def count_drops(self, device):
        if device.startswith("vxlan"):
            return fastdp(self.testbed, NODE)["Drops"]["refused"]
        return int(run(*inside(self.get_host(NODE), "cat", f"/sys/class/net/{device}/statistics/tx_dropped")))

    def await_delivery(self, *arguments, **options):
        wait_until("the frame arrives", lambda: self.delivers(*arguments, **options), TIMEOUT_S)


# The guards must hold even for machines that may enter the mesh.
_ROUTES_ALL = "--route-from=0.0.0.0/0"


@contextlib.contextmanager
def start_mesh(kind, *node_flags, without=()):
    secret = {} if kind in _WITHOUT_PASSWORD else {"password": "secret"}
    with create_cgroup() as cgroup, cluster(fastdp=True) as testbed:
        testbed.start(PLAIN_HOST, [], *_FLAGS[kind], _ROUTES_ALL, **secret)
        with enter_cgroup(cgroup):
            testbed.start(
                NODE, [PLAIN_HOST], *_FLAGS[kind], *node_flags, "--expect-npc", _ROUTES_ALL, without=without, **secret
            )
        testbed.await_links({1: {2}, 2: {1}})
        containers = {number: testbed.container(number) for number in (1, 2)}
        for number in containers:
            host = testbed.underlay.host(number)
            weave(host, "expose", f"10.32.1.{number}/12")
            settings = [f"net.ipv4.conf.{name}.rp_filter=0" for name in ("all", "lo", "eth0")]
            run(*inside(host.namespace, "sysctl", "-qw", "net.ipv4.ip_forward=1", *settings))
        wait_until("the link has its data path", lambda: kind == "sleeve" or all_fast(testbed), TIMEOUT_S)
        yield Mesh(testbed, containers, "vethwe-sleeve" if kind == "sleeve" else "vxlan-6784")


def test_node_still_sends_through_a_port_of_the_bridge():
    with start_mesh("flow cache") as mesh:
        node, container = mesh.get_host(NODE), mesh.containers[PLAIN_HOST]
        run("ip", "-n", node, "link", "add", "joined", "up", "master", "weave", "type", "veth", "peer", "name", "near")
        run("ip", "-n", node, "link", "set", "near", "up")
        run("ip", "-n", node, "address", "add", "198.51.100.1/24", "dev", "near")
        run("ip", "-n", container, "address", "add", "198.51.100.2/24", "dev", "ethwe")
        send_tcp_stream(node, container, "198.51.100.2", 300_000)


@pytest.mark.parametrize("kind", _WITHOUT_PASSWORD)
def test_fast_path_serves_a_pod_but_no_frame_that_imitates_it(kind):
    with start_mesh(kind) as mesh:

        def is_offloaded():
            send_tcp_stream(mesh.containers[NODE], mesh.containers[PLAIN_HOST], "10.32.0.2", 300_000)
            is_direct = any(link["Sent"] for link in fastdp(mesh.testbed, NODE)["DirectRouting"] or ())
            hits = mesh.testbed.routers[NODE].report()["FlowCache"]["Counts"]["hits"]
            return is_direct if kind == "direct" else hits

        wait_until("the fast path is used", is_offloaded, TIMEOUT_S)
        assert not mesh.testbed.routers[NODE].report()["FlowCache"]["JudgingRules"]
        for interface in ("weave", mesh.tunnel):
            is_offloaded()
            assert not mesh.delivers(
                NODE, raw_senders.send_plainly, interface, source=get_mac(mesh.containers[NODE], "ethwe")
            )


def test_filter_of_the_guard_does_not_suspend_the_flow_cache():
    """Without CAP_SYS_ADMIN the router uses tc in place of tcx, as it does before Linux 6.6."""
    with start_mesh("flow cache", without=["sys_admin"]) as mesh:
        list_filters = inside(mesh.get_host(NODE), "tc", "filter", "show", "dev", "weave", "egress")
        wait_until("the guard has its filter", lambda: "bpf" in run(*list_filters, check=False), TIMEOUT_S)

        def read_cache():
            return mesh.testbed.routers[NODE].report()["FlowCache"]

        # The router examines the bridge no later than this port.
        mesh.testbed.attach(NODE, "10.32.0.3/12", container=3)
        wait_until("both ports are examined", lambda: len(read_cache()["Ports"]) == 2, TIMEOUT_S)
        wait_until("the cache has decided", lambda: read_cache()["Protocols"] or read_cache()["Suspended"], TIMEOUT_S)
        assert read_cache()["Suspended"] == ""


def test_untracked_port_is_not_routed_from_the_loopback_interface_either():
    through_lo = (raw_senders.send_plainly, "lo", bytes(6))
    with start_mesh("VXLAN", "--no-masq-to=198.51.100.0/24") as mesh:
        list_rules = partial(run, *inside(mesh.get_host(NODE), "nft", "list chain inet weave prerouting"))
        wait_until("VXLAN is untracked", lambda: "notrack" in list_rules(), TIMEOUT_S)
        mesh.await_delivery(PLAIN_HOST, *through_lo, port=6784)
        assert not mesh.delivers(NODE, *through_lo, port=6784)


def test_network_without_masquerading_is_not_routed_from_the_loopback_interface_either():
    with start_mesh("sleeve") as mesh:
        node = mesh.testbed.underlay.host(NODE)
        weave(node, "hide", "10.32.1.1/12")
        weave(node, "expose", "--without-masquerade", "10.32.1.1/12")
        from_underlay = (raw_senders.send_plainly, "eth0", get_mac(node.namespace))
        mesh.await_delivery(NODE, *from_underlay, sender=mesh.get_host(PLAIN_HOST))
        assert not mesh.delivers(NODE, raw_senders.send_plainly, "lo", bytes(6))


def test_guard_outlives_the_router_is_repaired_and_is_removed_from_a_plain_host():
    flood = (NODE, raw_senders.send_past_qdisc, "weave", BROADCAST)
    with start_mesh("VXLAN") as mesh:
        testbed, node = mesh.testbed, mesh.get_host(NODE)
        run(*inside(node, "nft", "flush", "ruleset"))
        run("ip", "-n", node, "link", "delete", "weave")
        wait_until("the table is back", lambda: "past tc" in run(*inside(node, "nft", "list ruleset")), TIMEOUT_S)
        assert not mesh.delivers(*flood)
        testbed.routers[NODE].stop()
        assert not mesh.delivers(*flood)
        testbed.start(NODE, [PLAIN_HOST], *_FLAGS["VXLAN"], password="secret")
        mesh.await_delivery(*flood)
        assert "past tc" not in run(*inside(node, "nft", "list ruleset"))


@_NEEDS_ESP
def test_another_vxlan_device_has_nothing_encrypted():
    with start_mesh("ESP") as mesh:
        testbed, peers = mesh.testbed, mesh.testbed.routers[NODE].report()["Router"]["Peers"]
        short_ids = {peer["Name"]: peer["ShortID"] for peer in peers}
        vni = make_vni(short_ids[peer_name(NODE)], short_ids[peer_name(PLAIN_HOST)])

        def create_device() -> None:
            with Rtnetlink() as host:
                host.add_vxlan("other", 1376, 6999, 1, ip_address(testbed.address(NODE)))
                index = socket.if_nametoindex("other")
                disable_ipv6("other")
                host.add_default_vtep(index, ip_address(testbed.address(PLAIN_HOST)), 6784, vni)
                host.set_up(index)

        within(mesh.get_host(NODE), create_device)
        assert not mesh.delivers(NODE, raw_senders.send_plainly, "other")
        rules = run(*inside(mesh.get_host(NODE), "nft", "list chain inet weave_esp senders"))
        assert rules.count("packets 0 ") < rules.count("packets ")


@pytest.mark.parametrize("secret", [{"password": "secret"}, {}], ids=["encrypted", "open"])
def test_node_without_ebpf_keeps_its_network_and_has_a_finding_if_encrypted(secret):
    with cluster() as testbed:
        testbed.start(PLAIN_HOST, [], **secret)
        router = testbed.start(NODE, [PLAIN_HOST], "--expect-npc", without=NO_BPF, **secret)
        testbed.container(PLAIN_HOST)
        router.weave("expose", "10.32.1.1/12")
        wait_until("the node sends", lambda: ping(testbed.underlay.host(NODE).namespace, "10.32.0.2"), TIMEOUT_S)
        findings = weave(testbed.underlay.host(NODE), "doctor", check=False)
        assert ("CAP_NET_RAW can have frames encrypted" in findings) == bool(secret)
        assert router.report()["RawSocketGuard"]["Problem"]


# This mesh runs until the file ends. Its tests come last, since an emulated guest cannot run two meshes at once.
@pytest.fixture(scope="module", params=["sleeve", "VXLAN", "direct", pytest.param("ESP", marks=_NEEDS_ESP)])
def mesh(request):
    with start_mesh(request.param) as made:
        yield made


@pytest.mark.gate("VXLAN-unicast-send_plainly")
@pytest.mark.parametrize("send", SENDERS)
@pytest.mark.parametrize("mac", [None, BROADCAST], ids=["unicast", "flood"])
def test_frame_that_is_written_to_the_bridge_stays_on_its_node(mesh, send, mac):
    # Some kernels lose an XDP socket's frame in VXLAN by themselves, so only the counter proves anything there.
    if send is not raw_senders.send_by_xdp or mesh.tunnel == "vethwe-sleeve":
        mesh.await_delivery(PLAIN_HOST, send, "weave", mac)
    before = mesh.count_drops(mesh.tunnel)
    assert not mesh.delivers(NODE, send, "weave", mac)
    assert mesh.count_drops(mesh.tunnel) > before


@pytest.mark.parametrize("send", SENDERS)
def test_frame_that_is_written_to_a_device_of_the_tunnel_is_dropped(mesh, send):
    if send in THROUGH_TC or mesh.tunnel == "vethwe-sleeve":
        mesh.await_delivery(PLAIN_HOST, send, mesh.tunnel)
    assert not mesh.delivers(NODE, send, mesh.tunnel)


@pytest.mark.parametrize("send", SENDERS)
def test_tap_devices_pass_no_such_frame_to_the_router(mesh, send):
    for tap in ["vethwe-sleeve"] if mesh.tunnel == "vethwe-sleeve" else ["vethwe-sleeve", "vethwe-ctl"]:
        before = mesh.count_drops(tap)
        assert not mesh.delivers(NODE, send, tap)
        assert mesh.count_drops(tap) > before


def test_source_of_a_pod_is_not_routed_from_the_loopback_interface(mesh):
    mesh.await_delivery(PLAIN_HOST, raw_senders.send_plainly, "lo", bytes(6))
    assert not mesh.delivers(NODE, raw_senders.send_plainly, "lo", bytes(6))


def test_source_of_a_pod_is_not_routed_from_the_underlay(mesh):
    node, host = mesh.get_host(NODE), mesh.get_host(PLAIN_HOST)
    mesh.await_delivery(PLAIN_HOST, raw_senders.send_plainly, "eth0", get_mac(host), sender=node)
    assert not mesh.delivers(NODE, raw_senders.send_plainly, "eth0", get_mac(node), sender=host)


def test_underlay_within_the_range_of_the_pods_still_reaches_the_node(mesh):
    for number in (1, 2):
        run("ip", "-n", mesh.get_host(number), "address", "add", f"10.47.0.{number}/24", "dev", "eth0")
    wait_until("the node answers", lambda: ping(mesh.get_host(PLAIN_HOST), "10.47.0.1"), TIMEOUT_S)


def test_raw_socket_redirects_no_pod(mesh):
    def send_redirect():
        with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP) as sock:
            sock.sendto(b"\5\1" + bytes(34), ("10.32.0.2", 0))

    within(mesh.get_host(PLAIN_HOST), send_redirect)
    with pytest.raises(PermissionError):
        within(mesh.get_host(NODE), send_redirect)


def test_node_its_router_and_its_pods_still_send(mesh):
    send_tcp_stream(mesh.get_host(NODE), mesh.containers[2], "10.32.0.2", 300_000)
    send_tcp_stream(mesh.get_host(NODE), mesh.containers[1], "10.32.0.1", 300_000)
    mesh.await_delivery(NODE, raw_senders.send_plainly, "ethwe", sender=mesh.containers[NODE])
    with socket_in(mesh.containers[2], socket.SOCK_RAW, socket.AF_PACKET) as receiver:
        receiver.bind(("ethwe", 0x0806))
        receiver.settimeout(TIMEOUT_S)
        weave(mesh.testbed.underlay.host(NODE), "expose", "10.32.1.9/12")
        announced = socket.inet_aton("10.32.1.9")
        wait_until("the gratuitous ARP arrives", lambda: receiver.recv(99).count(announced) == 2, TIMEOUT_S)
    assert mesh.testbed.routers[NODE].report()["RawSocketGuard"] == {"Problem": ""}
