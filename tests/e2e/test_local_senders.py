"""No process of a host but the router gets a frame into the tunnel. The encrypted cases need `script/test-guest`."""

import contextlib
import os
import re
import select
import signal
import socket
import struct
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from fastdp.codec import encode_packet
from fastdp.ipsec import WEAVE_NET_MARK, find_esp_problem
from lab.net import inside, run
from lab.router import peer_name, socket_in, wait_until, weave
from lab.traffic import ping, send_tcp_stream
from linux.nft.features import has_priority_for_net_raw
from mesh.base.config import ROUTER_PRIORITY
from tests.cgroups import create_cgroup, enter_cgroup
from tests.clusters import Cluster, cluster
from tests.e2e.fast_links import all_fast, fastdp, started
from tests.namespaces import namespace, within
from tests.weave_py.policy.frames import PORT, get_mac, make_datagram
from weave_py.shared.store.store import Store

NO_ESP = find_esp_problem()
REAL = os.environ.get("WEAVE_NET_ROUTER", "")
PAYLOAD = b"of a local user" * 4
FRAME = b"\xff" * 6 + bytes.fromhex("02aabbccddee") + b"\x88\xb5" + PAYLOAD
MESH_PORT, VXLAN_PORT, NOBODY = 6783, 6784, 65534
SERVICE = ("198.51.100.1", 80)
# Emulated machines are slow.
TIMEOUT_S = 120.0
_ETH_P_ALL, _UDP_SEGMENT = 3, 103
_NEEDS_ESP = pytest.mark.skipif(bool(NO_ESP), reason=f"no ESP: {NO_ESP}")
_NEEDS_PRIORITY = pytest.mark.skipif(not has_priority_for_net_raw(), reason="needs Linux 5.17")
# Those of containerd's default capabilities that concern sockets.
_POD_CAPABILITIES = "-all,+net_raw,+net_bind_service,+setuid,+setgid,+chown"


def is_refused(host: str, address: str, port: int) -> bool:
    """Whether the host's rules drop an ordinary socket's datagram."""
    with socket_in(host, socket.SOCK_DGRAM) as sock:
        try:
            sock.sendto(PAYLOAD, (address, port))
        except PermissionError:
            return True
    return False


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
    with start_mesh(request.param) as made:
        yield made


@contextlib.contextmanager
def start_mesh(kind: str) -> Iterator[Mesh]:
    with cluster(fastdp=True) as testbed:
        host, peer = testbed.underlay.host(1), testbed.underlay.host(2)
        if kind == "ESP in UDP":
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
        password = "secret" if "ESP" in kind else None
        flags = ["--expect-npc"] if kind == "policy" else []
        attached = started(testbed, 2, *flags, password=password, within=TIMEOUT_S)
        weave(host, "expose", "10.32.0.254/12")
        list_rules = inside(host.namespace, "nft", "list", "table", "inet", "weave")
        wait_until("the router has noticed conntrack", lambda: "notrack" in run(*list_rules), TIMEOUT_S)
        short_ids = {peer["Name"]: peer["ShortID"] for peer in testbed.routers[1].report()["Router"]["Peers"]}
        packet = encode_packet(short_ids[peer_name(1)], short_ids[peer_name(2)], FRAME)
        if password:
            assert fastdp(testbed, 1)["Links"][0]["ESP"]["SendsInUDP"] == (kind == "ESP in UDP")
        yield Mesh(testbed, attached, host.namespace, peer.address, packet, bool(password))


def test_router_and_exposed_host_still_send(mesh: Mesh) -> None:
    """The socket with the router's priority also shows that the other tests' packet is valid."""
    with mesh.open_socket() as sock:
        mesh.await_delivery(lambda: sock.sendto(PAYLOAD, ("10.32.0.2", VXLAN_PORT)))
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, ROUTER_PRIORITY)
        mesh.await_delivery(lambda: sock.sendto(mesh.packet, (mesh.peer, VXLAN_PORT)))
    send_tcp_stream(mesh.host, mesh.attached[2], "10.32.0.2", 300_000)
    wait_until("the link uses fastdp", lambda: all_fast(mesh.testbed), TIMEOUT_S)


@pytest.mark.gate("plain-to the peer-unprivileged")
@pytest.mark.parametrize("uid", [NOBODY, 0], ids=["unprivileged", "root of a pod"])
@pytest.mark.parametrize("to_service", [False, True], ids=["to the peer", "through DNAT"])
def test_datagram_of_another_process_is_dropped(mesh: Mesh, uid: int, to_service: bool) -> None:
    with mesh.open_socket(uid) as sock:
        assert not mesh.delivers(lambda: sock.sendto(mesh.packet, SERVICE if to_service else (mesh.peer, VXLAN_PORT)))


def test_datagram_of_another_user_is_dropped_after_the_operator_has_classified_it(mesh: Mesh) -> None:
    chain = "type route hook output priority -150; meta l4proto udp meta priority set 0x10010;"
    send = (
        f"import os, socket, contextlib; os.setuid({NOBODY})\n"
        f"with contextlib.suppress(PermissionError):"
        f" socket.socket(type=socket.SOCK_DGRAM).sendto({mesh.packet!r}, ({mesh.peer!r}, {VXLAN_PORT}))"
    )
    run(*inside(mesh.host, "nft", f"table ip shaper {{ chain out {{ {chain} }}; }}"))
    try:
        assert not mesh.delivers(lambda: run(*inside(mesh.host, sys.executable, "-c", send)))
        with mesh.open_socket() as sock:
            mesh.await_delivery(lambda: sock.sendto(PAYLOAD, ("10.32.0.2", VXLAN_PORT)))
        if mesh.is_encrypted:
            # A pod's root shares the router's user, but does not know the password.
            with mesh.open_socket(0) as sock:
                assert not mesh.delivers(lambda: sock.sendto(mesh.packet, (mesh.peer, VXLAN_PORT)))
    finally:
        run(*inside(mesh.host, "nft", "delete table ip shaper"))
    wait_until("the link uses fastdp", lambda: all_fast(mesh.testbed), TIMEOUT_S)


@pytest.mark.parametrize("mark", [WEAVE_NET_MARK[0], ROUTER_PRIORITY])
def test_datagram_with_a_mark_is_dropped(mesh: Mesh, mark: int) -> None:
    with mesh.open_socket(0) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark)
        assert not mesh.delivers(lambda: sock.sendto(mesh.packet, (mesh.peer, VXLAN_PORT)))


def test_port_of_the_same_number_is_open_at_other_machines(mesh: Mesh) -> None:
    machine = mesh.testbed.underlay.host(3)
    with mesh.open_socket() as sender, socket_in(machine.namespace, socket.SOCK_DGRAM) as receiver:
        receiver.bind(("", VXLAN_PORT))

        def arrives() -> bool:
            sender.sendto(mesh.packet, (machine.address, VXLAN_PORT))
            return bool(select.select([receiver], [], [], 0.1)[0])

        wait_until("the datagram arrives", arrives, TIMEOUT_S)


def test_peer_refuses_vxlan_at_its_other_addresses(mesh: Mesh) -> None:
    other = "198.51.100.2"
    run("ip", "-n", mesh.testbed.underlay.host(2).namespace, "address", "add", other, "dev", "lo")
    run("ip", "-n", mesh.host, "route", "add", other, "via", mesh.peer)
    with mesh.open_socket() as sock:
        assert not mesh.delivers(lambda: sock.sendto(mesh.packet, (other, VXLAN_PORT)))


@pytest.mark.parametrize("port", [MESH_PORT, VXLAN_PORT])
@pytest.mark.parametrize("group", ["255.255.255.255", "224.0.0.1"])
def test_datagram_to_a_group_of_peers_is_dropped(mesh: Mesh, group: str, port: int) -> None:
    with mesh.open_socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"eth0")
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        with pytest.raises(PermissionError):
            sock.sendto(mesh.packet, (group, port))


def test_other_socket_cannot_send_from_the_port_of_sleeve(mesh: Mesh) -> None:
    raw = within(mesh.host, lambda: socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_UDP))
    with raw, pytest.raises(PermissionError):
        raw.sendto(struct.pack(">4H", MESH_PORT, MESH_PORT, 8, 0), (mesh.peer, 0))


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


def test_peer_with_another_port_is_guarded_also_while_the_router_is_stopped() -> None:
    with cluster(fastdp=True) as testbed:
        one, two = testbed.underlay.host(1), testbed.underlay.host(2)
        testbed.start(2, [], "--port", "7000")
        router = testbed.start(1, [f"{two.address}:7000"])
        wait_until("the link uses fastdp", lambda: " fastdp " in router.get("/status/connections"), TIMEOUT_S)
        ports = (MESH_PORT, VXLAN_PORT, 7000, 7001)
        for host, peer in ((one, two), (two, one)):
            assert [port for port in ports if is_refused(host.namespace, peer.address, port)] == [7001]
        with socket_in(one.namespace, socket.SOCK_DGRAM) as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"vxlan-7001")
            with pytest.raises(PermissionError):
                sock.sendto(PAYLOAD, ("192.0.2.1", 9))
        # Host 2 does not guard the port that host 1 has for its own `--port`, so host 1 refuses it there.
        assert not is_refused(two.namespace, one.address, VXLAN_PORT)
        off_link = inside(one.namespace, "nft", "list chain inet weave to_vxlan")
        wait_until("it is dropped", lambda: re.search(r"packets [1-9].*off its link", run(*off_link)), TIMEOUT_S)

        container = testbed.container(1)
        run(*inside(one.namespace, "sysctl", "-qw", "net.ipv4.ip_forward=1"))
        weave(one, "expose", "10.32.0.254/12")
        run("ip", "-n", container, "route", "replace", "default", "via", "10.32.0.254")
        with socket_in(container, socket.SOCK_DGRAM) as sock:
            for address in (two.address, "10.32.0.254"):
                before = router.report()["Exposure"]["Drops"]["to-mesh-ports"]
                wait_until("the host answers", lambda: ping(container, "10.32.0.254"), TIMEOUT_S)
                sock.sendto(PAYLOAD, (address, 7001))
                wait_until(
                    f"the datagram to {address} is dropped",
                    lambda before=before: router.report()["Exposure"]["Drops"]["to-mesh-ports"] > before,
                    TIMEOUT_S,
                )
        router.stop()
        assert is_refused(one.namespace, two.address, 7001)


def test_fastdp_works_with_a_peer_whose_ports_are_forwarded_from_other_numbers() -> None:
    with cluster(fastdp=True) as testbed:
        peer = testbed.underlay.host(2)
        redirects = (
            "tcp dport 7000 redirect to :6783; udp dport 7000 redirect to :6783; udp dport 7001 redirect to :6784"
        )
        rules = f"table ip nat {{ chain pre {{ type nat hook prerouting priority -100; {redirects}; }}; }}"
        run(*inside(peer.namespace, "nft", rules))
        testbed.start(2, [], "--no-discovery")
        testbed.start(1, [f"{peer.address}:7000"], "--no-discovery")
        testbed.await_links({1: {2}, 2: {1}})
        wait_until("the link uses fastdp", lambda: all_fast(testbed), TIMEOUT_S)


def test_peer_is_guarded_before_it_has_our_features_and_after_a_flush() -> None:
    with cluster(fastdp=True) as testbed:
        host, peer = testbed.underlay.host(1), testbed.underlay.host(2)
        with socket_in(peer.namespace, socket.SOCK_STREAM) as listener:
            listener.bind(("", 7000))
            listener.listen()
            listener.settimeout(TIMEOUT_S)
            testbed.start(1, [f"{peer.address}:7000"])
            with listener.accept()[0] as connection:
                connection.settimeout(TIMEOUT_S)
                header = connection.recv(7, socket.MSG_WAITALL)
                # Whatever else listens at an address that the router dials stays reachable.
                assert not is_refused(host.namespace, peer.address, 7000)
                connection.sendall(header)
                assert connection.recv(1)
                assert is_refused(host.namespace, peer.address, 7000) and is_refused(host.namespace, peer.address, 7001)
        run(*inside(host.namespace, "nft", "flush ruleset"))
        wait_until("the guard is back", lambda: is_refused(host.namespace, peer.address, 7001), TIMEOUT_S)


@pytest.mark.skipif(not REAL, reason="no Weave Net 2.8 router: WEAVE_NET_ROUTER=/path/to/weaver")
@pytest.mark.parametrize("dialler", [1, 2])
def test_sleeve_port_of_weave_net_is_guarded(dialler: int) -> None:
    with cluster([2], REAL) as testbed:
        host, peer = testbed.underlay.host(1), testbed.underlay.host(2)
        testbed.start(2, [f"{host.address}:{MESH_PORT}"] if dialler == 2 else [], "--port", "7000")
        router = testbed.start(1, [f"{peer.address}:7000"] if dialler == 1 else [])
        wait_until("the link is established", lambda: "established" in router.get("/status/connections"), TIMEOUT_S)
        wait_until("its port is known", lambda: is_refused(host.namespace, peer.address, 7000), TIMEOUT_S)
        assert not is_refused(host.namespace, peer.address, 7001)


# --- pods on the host's network ---


@dataclass(frozen=True)
class Node:
    """Host 1 of a mesh whose routers have a cgroup of their own, as under Kubernetes or systemd."""

    mesh: Mesh
    router_cgroup: Path
    pod_cgroup: Path

    def run_pod(self, code: str, cgroup: Path | None = None) -> str:
        """Run statements as a pod with `hostNetwork`, and return the name of their error, if any."""
        script = (
            f"import errno\nfrom socket import *\ntry: {code}\nexcept OSError as e: print(errno.errorcode[e.errno])"
        )
        confine = ("setpriv", "--inh-caps=-all", f"--bounding-set={_POD_CAPABILITIES}")
        with enter_cgroup(cgroup or self.pod_cgroup):
            return run(*inside(self.mesh.host, *confine, sys.executable, "-I", "-S", "-c", script)).strip()


@pytest.fixture(scope="module", params=["policy", pytest.param("ESP", marks=_NEEDS_ESP)])
def node(request: pytest.FixtureRequest) -> Iterator[Node]:
    with create_cgroup() as router_cgroup, create_cgroup() as pod_cgroup, contextlib.ExitStack() as stack:
        with enter_cgroup(router_cgroup):
            made = stack.enter_context(start_mesh(request.param))
        yield Node(made, router_cgroup, pod_cgroup)


@_NEEDS_PRIORITY
@pytest.mark.parametrize("to_service", [False, True], ids=["to the peer", "through DNAT"])
def test_priority_of_the_router_is_void_in_another_cgroup(node: Node, to_service: bool) -> None:
    target = SERVICE if to_service else (node.mesh.peer, VXLAN_PORT)
    claim = f"s = socket(AF_INET, SOCK_DGRAM); s.setsockopt(SOL_SOCKET, SO_PRIORITY, {ROUTER_PRIORITY})"
    send = f"{claim}; s.sendto({node.mesh.packet}, {target})"
    assert node.run_pod(claim) == ""
    assert node.run_pod(send) == "EPERM"
    assert node.run_pod(send, node.router_cgroup) == ""


@pytest.mark.parametrize("source", ["10.32.0.1", "203.0.113.1"], ids=["of a pod", "of another machine"])
def test_pod_sends_into_the_overlay_only_from_addresses_of_its_node(node: Node, source: str) -> None:
    def send_raw(address: str) -> str:
        packet = make_datagram(address, "10.32.0.2", PAYLOAD)[2:]
        return node.run_pod(f"socket(AF_INET, SOCK_RAW, IPPROTO_RAW).sendto({packet}, ('10.32.0.2', 0))")

    transparent = f"s = socket(AF_INET, SOCK_DGRAM); s.setsockopt(SOL_IP, IP_TRANSPARENT, 1); s.bind(('{source}', 0))"
    assert node.run_pod(transparent) == ""
    assert node.run_pod(f"{transparent}; s.sendto({PAYLOAD}, ('10.32.0.2', {PORT}))") == "EPERM"
    assert send_raw(source) == "EPERM"
    node.mesh.await_delivery(lambda: send_raw("10.32.0.254"))


def test_pod_cannot_share_the_port_of_sleeve(node: Node) -> None:
    for family in ("AF_INET", "AF_INET6"):
        share = f"s = socket({family}, SOCK_DGRAM); s.setsockopt(SOL_SOCKET, SO_REUSEPORT, 1)"
        assert node.run_pod(f"{share}; s.bind(('', {MESH_PORT}))") == "EADDRINUSE"


def test_pod_cannot_send_from_the_port_of_sleeve_to_an_address_that_is_no_known_peer(node: Node) -> None:
    def send_from(port: int) -> str:
        header, target = struct.pack(">4H", port, MESH_PORT, 8, 0), node.mesh.testbed.underlay.host(3).address
        return node.run_pod(f"socket(AF_INET, SOCK_RAW, IPPROTO_UDP).sendto({header}, ('{target}', 0))")

    assert (send_from(MESH_PORT), send_from(50000)) == ("EPERM", "")


@pytest.mark.parametrize("is_flushed", [False, True], ids=["with rules", "without"])
def test_hand_back_prepares_the_host_of_a_stopped_router_only_for_weave_net(tmp_path: Path, is_flushed: bool) -> None:
    with cluster(fastdp=True) as testbed:
        host, peer = testbed.underlay.host(1).namespace, testbed.underlay.host(2).address
        testbed.start(2, [])
        router = testbed.start(1, [2])
        container = testbed.container(1)

        def list_obstacles() -> list[bool]:
            has_offload = "tx-checksumming: on" in run(*inside(container, "ethtool", "-k", "ethwe"))
            has_vxlan = bool(run("ip", "-n", host, "link", "show", "type", "vxlan"))
            return [is_refused(host, peer, VXLAN_PORT), has_offload, has_vxlan]

        wait_until("the peer is guarded", lambda: all(list_obstacles()), TIMEOUT_S)
        Store(f"{tmp_path}/other").close()
        router.process.send_signal(signal.SIGSTOP)
        try:
            router.weave("hand-back", f"--db-prefix={tmp_path}/other")
        finally:
            router.process.send_signal(signal.SIGCONT)
        assert all(list_obstacles())
        router.stop()
        router.weave("hand-back", f"--db-prefix={tmp_path}/other", "--schema=1")
        assert all(list_obstacles())
        if is_flushed:
            run(*inside(host, "nft", "flush", "ruleset"))
        prefix = f"{router.directory}/weave"
        assert router.weave("hand-back", f"--db-prefix={prefix}") == f"{prefix}data.db\n"
        assert list_obstacles() == [False] * 3
