"""No process of a host but the router gets a frame into the tunnel. The encrypted cases need `script/test-guest`."""

import contextlib
import os
import select
import socket
import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import pytest

from fastdp.codec import encode_packet
from fastdp.ipsec import find_esp_problem
from lab.net import inside, run
from lab.router import peer_name, socket_in, wait_until, weave
from lab.traffic import ping, send_tcp_stream
from mesh.base.config import ROUTER_PRIORITY
from tests.clusters import Cluster, cluster
from tests.e2e.fast_links import all_fast, fastdp, started
from tests.namespaces import namespace, within
from tests.weave_py.npc.frames import PORT, get_mac, make_datagram

NO_ESP = find_esp_problem()
PAYLOAD = b"of a local user" * 4
FRAME = b"\xff" * 6 + bytes.fromhex("02aabbccddee") + b"\x88\xb5" + PAYLOAD
VXLAN_PORT, NOBODY = 6784, 65534
SERVICE = ("198.51.100.1", 80)
# Emulated machines are slow.
TIMEOUT_S = 120.0
_ETH_P_ALL, _UDP_SEGMENT = 3, 103
_NEEDS_ESP = pytest.mark.skipif(bool(NO_ESP), reason=f"no ESP: {NO_ESP}")


@dataclass(frozen=True)
class Mesh:
    """Two hosts with a container each. `packet` is what host 1 would send to host 2 for FRAME."""

    testbed: Cluster
    attached: dict[int, str]
    host: str
    peer: str
    packet: bytes
    is_encrypted: bool

    def open_socket(self, uid: int = NOBODY) -> socket.socket:
        sock = socket_in(self.host, socket.SOCK_DGRAM)
        os.fchown(sock.fileno(), uid, uid)
        return sock

    def delivers(self, send: Callable[[], object]) -> bool:
        """Whether PAYLOAD reaches the other host's container before a later ping of the first container does."""
        with socket_in(self.attached[2], socket.SOCK_RAW, socket.AF_PACKET) as receiver:
            receiver.bind(("ethwe", _ETH_P_ALL))
            for _ in range(3):
                with contextlib.suppress(PermissionError):
                    send()
            wait_until("the tunnel works", lambda: ping(self.attached[1], "10.32.0.2"), TIMEOUT_S)
            while select.select([receiver], [], [], 0)[0]:
                if PAYLOAD in receiver.recv(2048):
                    return True
        return False

    def await_delivery(self, send: Callable[[], object]) -> None:
        wait_until("the payload arrives", lambda: self.delivers(send), TIMEOUT_S)


@pytest.fixture(
    scope="module",
    params=["plain", pytest.param("ESP", marks=_NEEDS_ESP), pytest.param("ESP in UDP", marks=_NEEDS_ESP)],
)
def mesh(request: pytest.FixtureRequest) -> Iterator[Mesh]:
    with cluster(fastdp=True) as testbed:
        host, peer = testbed.underlay.host(1), testbed.underlay.host(2)
        if request.param == "ESP in UDP":
            rules = "table inet fw { chain in { type filter hook input priority 10; meta l4proto 50 drop; }; }"
            run(*inside(peer.namespace, "nft", rules))
        dnat = f"ip daddr {SERVICE[0]} udp dport {SERVICE[1]} dnat to {peer.address}:{VXLAN_PORT}"
        nat = f"""table ip nat {{
            chain pre {{ type nat hook prerouting priority -100; {dnat}; }}
            chain out {{ type nat hook output priority -100; {dnat}; }}
            chain post {{ type nat hook postrouting priority 100; ip saddr 172.30.0.0/24 masquerade; }}
        }}"""
        run(*inside(host.namespace, "nft", "-f", "-"), stdin=nat)
        run("ip", "-n", host.namespace, "route", "add", SERVICE[0], "via", peer.address)
        password = None if request.param == "plain" else "secret"
        attached = started(testbed, 2, password=password, within=TIMEOUT_S)
        weave(host, "expose", "10.32.0.254/12")
        list_rules = inside(host.namespace, "nft", "list", "table", "inet", "weave")
        wait_until("the router has noticed conntrack", lambda: "notrack" in run(*list_rules), TIMEOUT_S)
        short_ids = {peer["Name"]: peer["ShortID"] for peer in testbed.routers[1].report()["Router"]["Peers"]}
        packet = encode_packet(short_ids[peer_name(1)], short_ids[peer_name(2)], FRAME)
        if password:
            assert fastdp(testbed, 1)["Links"][0]["ESP"]["SendsInUDP"] == (request.param == "ESP in UDP")
        yield Mesh(testbed, attached, host.namespace, peer.address, packet, bool(password))


def test_router_and_exposed_host_still_send(mesh: Mesh) -> None:
    """The socket with the router's priority also shows that the other tests' packet is valid."""
    with mesh.open_socket() as sock:
        mesh.await_delivery(lambda: sock.sendto(PAYLOAD, ("10.32.0.2", VXLAN_PORT)))
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, ROUTER_PRIORITY)
        mesh.await_delivery(lambda: sock.sendto(mesh.packet, (mesh.peer, VXLAN_PORT)))
    send_tcp_stream(mesh.host, mesh.attached[2], "10.32.0.2", 300_000)
    wait_until("the link uses fastdp", lambda: all_fast(mesh.testbed), TIMEOUT_S)


@pytest.mark.parametrize("uid", [NOBODY, 0], ids=["unprivileged", "root of a pod"])
@pytest.mark.parametrize("to_service", [False, True], ids=["to the peer", "through DNAT"])
def test_datagram_of_another_process_is_dropped(mesh: Mesh, uid: int, to_service: bool) -> None:
    with mesh.open_socket(uid) as sock:
        assert not mesh.delivers(lambda: sock.sendto(mesh.packet, SERVICE if to_service else (mesh.peer, VXLAN_PORT)))


def test_segment_behind_one_that_looks_like_esp_is_dropped(mesh: Mesh) -> None:
    with mesh.open_socket() as sock:
        sock.setsockopt(socket.IPPROTO_UDP, _UDP_SEGMENT, len(mesh.packet))

        def send_segments() -> None:
            # Older kernels refuse segmentation together with IPsec.
            with contextlib.suppress(OSError):
                sock.sendto(bytes(len(mesh.packet)) + mesh.packet, (mesh.peer, VXLAN_PORT))

        assert not mesh.delivers(send_segments)


def test_datagram_of_a_raw_socket_is_dropped(mesh: Mesh) -> None:
    datagram = struct.pack(">4H", 50000, VXLAN_PORT, 8 + len(mesh.packet), 0) + mesh.packet
    with within(mesh.host, lambda: socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_UDP)) as sock:
        assert not mesh.delivers(lambda: sock.sendto(datagram, (mesh.peer, 0)))


def test_socket_that_is_bound_to_a_device_of_the_tunnel_sends_nothing(mesh: Mesh) -> None:
    names = [name for _, name in within(mesh.host, socket.if_nameindex) if name.startswith(("vxlan-", "vethwe-"))]
    assert {"vxlan-6784", "vethwe-sleeve"} <= set(names)
    for name in names:
        with mesh.open_socket() as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, name.encode())
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
            with pytest.raises(PermissionError):
                sock.sendto(PAYLOAD, ("255.255.255.255", 9))


def test_password_keeps_out_a_container_that_is_routed_without_a_bridge(mesh: Mesh) -> None:
    with namespace() as container:
        run(*inside(mesh.host, "sysctl", "-qw", "net.ipv4.ip_forward=1"))
        run("ip", "-n", mesh.host, "link", "add", "ptp", "up", "type", "veth", "peer", "eth0", "netns", container)
        run("ip", "-n", mesh.host, "address", "add", "172.30.0.1/24", "dev", "ptp")
        for command in ("link set eth0 up", "address add 172.30.0.2/24 dev eth0", "route add default via 172.30.0.1"):
            run("ip", "-n", container, *command.split())
        wait_until("the container reaches the peer", lambda: ping(container, mesh.peer), TIMEOUT_S)
        with socket_in(container, socket.SOCK_DGRAM) as sock:
            assert mesh.delivers(lambda: sock.sendto(mesh.packet, SERVICE)) != mesh.is_encrypted


@pytest.mark.parametrize("mac", ["0180c200000e", "0180c2000003"])
def test_frame_that_a_bridge_leaves_to_its_port_reaches_no_socket_of_the_host(mesh: Mesh, mac: str) -> None:
    container = mesh.attached[1]
    with socket_in(container, socket.SOCK_RAW, socket.AF_PACKET) as sender, mesh.open_socket() as receiver:
        sender.bind(("ethwe", 0))
        receiver.bind(("", PORT))
        receiver.settimeout(TIMEOUT_S)
        for destination, payload in ((bytes.fromhex(mac), b"past the bridge"), (get_mac(mesh.host, "weave"), b"last")):
            sender.send(destination + get_mac(container, "ethwe") + make_datagram("10.32.0.1", "10.32.0.254", payload))
        assert receiver.recv(99) == b"last"


def test_sleeve_reaches_a_peer_that_is_forwarded_at_the_number_of_the_vxlan_port() -> None:
    with cluster(fastdp=True) as testbed:
        peer = testbed.underlay.host(2)
        redirect = f"iif eth0 meta l4proto {{ tcp, udp }} th dport {VXLAN_PORT} redirect to :6783"
        rules = f"table ip nat {{ chain pre {{ type nat hook prerouting priority -100; {redirect}; }}; }}"
        run(*inside(peer.namespace, "nft", rules))
        testbed.start(2, [], "--no-fastdp")
        router = testbed.start(1, [f"{peer.address}:{VXLAN_PORT}"])
        wait_until("the link uses sleeve", lambda: " sleeve " in router.get("/status/connections"), TIMEOUT_S)
        rules = run(*inside(testbed.underlay.host(1).namespace, "nft", "list chain inet weave from_sockets"))
        assert 'counter packets 0 bytes 0 drop comment "VXLAN of other sockets"' in rules
