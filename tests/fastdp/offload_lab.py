"""Two hosts with containers and all eBPF programs, whose maps the tests fill in place of a router."""

import contextlib
import os
import re
import socket
import struct
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from ipaddress import ip_address

from fastdp.kernel import AttachedPrograms
from fastdp.maps import KEY, FloodTree, KernelPathKind, KernelRoute, ProgramConfig, pack_host
from fastdp.offload import Offload
from fastdp.offload_maps import Acceptance, Exit, KernelBinding, KernelLink
from lab.net import Underlay, inside, run
from lab.router import socket_in
from linux.bpf.syscall import BpfMap
from linux.netlink.conntrack import delete_udp_entries
from mesh.base.names import PeerName
from tests.namespaces import within
from tests.taps import open_tap
from weave_py.router.bridge.device import ensure_bridge
from weave_py.router.bridge.tap import CONTROL_NAME, TAP_NAME, open_control
from weave_py.router.bridge.vxlan.external import ensure_vxlan

PORT, MTU, TOKEN = 6784, 1376, 0x0123456789ABCDEF
PATIENCE_S = 60
FOREVER = 1e9
MIN_BURST = 4
KERNEL = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
# The host of each container.
HOMES = {1: 1, 2: 2, 3: 1}
SERVICES = {4: "10.96.0.10", 6: "fd96::10"}
FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}
_ALL_PROTOCOLS = 3
_QUEUED_UNTIL_OFFSET = 248
# In `struct tunnel`: the lifetimes for sending, and for receiving from the next hop and from another MAC address.
_TUNNEL_SIZE, _TUNNEL_LIFETIME_OFFSETS = 80, (0, 48, 64)
DIRECT = {"accept": Acceptance.PROBES_TOO, "direct_until": (FOREVER, FOREVER)}


def address_of(container: int, version: int = 4) -> str:
    return f"10.32.0.{container}" if version == 4 else f"fd32::{container}"


def mac_of(container: int) -> bytes:
    return bytes((2, 0xAA, 0, 0, 0, container))


def underlay_mac(host: int) -> bytes:
    return bytes((2, 0xEE, 0, 0, 0, host))


def name_of(host: int) -> PeerName:
    return PeerName(0x020000000000 + host)


def short_id_of(host: int) -> int:
    return 0xAB0 + host


def sum_words(content: bytes) -> int:
    """The one's complement sum."""
    return (int.from_bytes(content + bytes(len(content) % 2), "big") - 1) % 0xFFFF + 1


SOL_PACKET, PACKET_VNET_HDR = 263, 15


def request_checksum(start, offset):
    """The `virtio_net_hdr` that leaves a frame's checksum to the device."""
    return struct.pack("=BBHHHH", 1, 0, 0, 0, start, offset)


def build_udp(source: str, destination: str, payload: bytes, *, ttl: int = 64, ports=(4000, 4000)) -> bytes:
    """The EtherType and an IP packet with valid checksums."""
    ends = ip_address(source).packed + ip_address(destination).packed
    header = struct.pack("!3H", *ports, 8 + len(payload))
    checksum = 0xFFFF - sum_words(ends + struct.pack("!2H", 17, 8 + len(payload)) + header + payload) or 0xFFFF
    udp = header + struct.pack("!H", checksum) + payload
    if ":" in source:
        return b"\x86\xdd" + struct.pack("!IHBB", 6 << 28, len(udp), 17, ttl) + ends + udp
    start = struct.pack("!BBHHHBB", 0x45, 0, 20 + len(udp), 0, 0x4000, ttl, 17)
    return b"\x08\x00" + start + struct.pack("!H", 0xFFFF - sum_words(start + ends)) + ends + udp


def read_until(sock: socket.socket, last: bytes) -> list[bytes]:
    """What arrives up to and including the first message that ends with `last`."""
    received = [sock.recv(65536)]
    while not received[-1].endswith(last):
        received.append(sock.recv(65536))
    return received


def repeat_until(step: Callable[[], object], done: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    step()
    while not done():
        assert time.monotonic() < deadline
        time.sleep(0.01)
        step()


@dataclass
class Node:
    number: int
    namespace: str
    kernel: AttachedPrograms = field(init=False)
    tap: int = field(init=False)
    indexes: dict[str, int] = field(init=False)

    @property
    def offload(self) -> Offload:
        return self.kernel.offload

    @property
    def other(self) -> int:
        return 3 - self.number

    @property
    def bridge_mac(self) -> bytes:
        return name_of(self.number).to_bytes(6, "big")

    @property
    def flows(self) -> BpfMap:
        return self.offload._maps["flows"]

    @property
    def connections(self) -> BpfMap:
        return self.offload._maps["connections"]

    def start(self) -> None:
        """What a router does at its start, before it writes any map."""

        def attach() -> None:
            ensure_bridge("weave", name_of(self.number).to_bytes(6, "big").hex(":"), MTU)
            self.tap, control = open_tap("weave", MTU, flood_unknown=False), open_control(65521)
            self.kernel = AttachedPrograms(
                lambda port, prepare: ensure_vxlan("weave", port, MTU, floods=True, prepare=prepare),
                PORT,
                control,
                TAP_NAME,
                CONTROL_NAME,
            )

        within(self.namespace, attach)

    def stop(self) -> None:
        self.kernel.close()
        os.close(self.tap)

    def attach_programs(self) -> None:
        def attach() -> None:
            self.indexes = {name: index for index, name in socket.if_nameindex()}
            self.offload.attach_bridge(self.indexes["weave"])
            self.offload.attach_tap(self.indexes[TAP_NAME])
            self.offload.attach_underlay(self.indexes["eth0"])
            for container, home in HOMES.items():
                if home == self.number:
                    self.offload.attach_port(self.indexes[f"port{container}"], as_filter=True)

        within(self.namespace, attach)

    def write_config(self, **changes: int) -> None:
        kernel, ourself = self.kernel, short_id_of(self.number)
        config = ProgramConfig(ourself, ourself, kernel.sleeve_ifindex, kernel.control_ifindex, kernel.vxlan_ifindex)
        kernel.maps["config"].set(KEY.pack(0), config._replace(**changes).pack())

    def write_route(self, **changes) -> None:
        ends = pack_host(f"10.99.0.{self.other}"), pack_host(f"10.99.0.{self.number}")
        route = KernelRoute(KernelPathKind.FAST, *ends, self.kernel.vxlan_ifindex, link=1, is_neighbour=True)
        self.kernel.maps["peers"].set(KEY.pack(short_id_of(self.other)), route._replace(**changes).pack(leaf=True))

    def write_link(self, **changes) -> None:
        link = KernelLink(
            name_of(self.other), Exit(self.indexes["eth0"], underlay_mac(self.other), underlay_mac(self.number)), 1500,
            f"10.99.0.{self.number}", f"10.99.0.{self.other}", PORT, TOKEN,
        )  # fmt: skip
        self.offload.set_link(short_id_of(self.other), link._replace(**changes))
        self.set_last_probe(FOREVER)

    def set_last_probe(self, time_s: float) -> None:
        way = self.indexes["eth0"], underlay_mac(self.other), underlay_mac(self.number)
        sighting = struct.pack("=I6s6sQQI6s6s40x", *way, int(FOREVER * 1e9), int(time_s * 1e9), *way)
        self.offload._maps["sightings"].set(KEY.pack(short_id_of(self.other)), sighting)

    def reset_maps(self) -> None:
        """Cache all flows, and leave the other host to the VXLAN device."""
        self.write_config()
        self.write_route()
        self.kernel.maps["sources"].set(pack_host(f"10.99.0.{self.other}"), KEY.pack(1))
        own_tree = FloodTree((short_id_of(self.other),), False)
        self.kernel.maps["trees"].set(KEY.pack(short_id_of(self.number)), own_tree.pack())
        self.kernel.maps["trees"].set(KEY.pack(short_id_of(self.other)), FloodTree((), False).pack())
        self.offload.clear_links()
        self.end_tunnel_lifetimes()
        self.offload.renew_links(FOREVER, routes_directly=True)
        self.offload.renew_cache(FOREVER)
        self.offload.configure_lifetimes(30, ports_captured=False)
        self.offload.configure_cache(tcp=True, udp=True, follow_tcp=True)
        for flows in (self.flows, self.connections):
            for key in flows.list_keys():
                flows.delete(key)
        for container, home in HOMES.items():
            port = self.indexes.get(f"port{container}", 0)
            binding = KernelBinding(mac_of(container), None if port else name_of(home), port)
            for version in FAMILIES:
                self.offload.set_binding(ip_address(address_of(container, version)).packed, binding, 0)

    def set_lifetimes(self, seconds: float, offset: int = 0) -> None:
        """Let all lifetimes end after this time, so that a test need not race the clock."""
        expires = struct.pack("=Q", int((time.monotonic() + seconds) * 1e9))
        for flows in (self.flows, self.connections):
            for key, flow in list(flows.items()):
                flows.set(key, flow[:offset] + expires + flow[offset + len(expires) :])

    def set_tunnel_lifetimes(self, seconds: float) -> None:
        """Let those lifetimes that the link has had end after this time."""
        tunnels, key = self.offload._maps["tunnels"], KEY.pack(short_id_of(self.other))
        tunnel = bytearray(tunnels.get(key))
        for offset in _TUNNEL_LIFETIME_OFFSETS:
            if any(tunnel[offset : offset + 8]):
                struct.pack_into("=2Q", tunnel, offset, int((time.monotonic() + seconds) * 1e9), 0)
        tunnels.set(key, bytes(tunnel))

    def end_tunnel_lifetimes(self) -> None:
        self.offload._maps["tunnels"].set(KEY.pack(short_id_of(self.other)), bytes(_TUNNEL_SIZE))

    def set_rules(self, rules: str) -> None:
        run(*inside(self.namespace, "nft", "-f", "-"), stdin=f"table inet test {{\n{rules}\n}}")


class OffloadLab:
    def __init__(self, underlay: Underlay) -> None:
        self.underlay = underlay
        self.nodes = {number: Node(number, underlay.host(number).namespace) for number in (1, 2)}
        self.containers = {number: underlay.container(number) for number in HOMES}
        self.sockets = contextlib.ExitStack()
        for node in self.nodes.values():
            self._set_up_host(node)

    def _set_up_host(self, node: Node) -> None:
        node.start()
        settings = "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1"
        run(*inside(node.namespace, "sysctl", "-q", "-w", *settings, "net.netfilter.nf_conntrack_tcp_be_liberal=1"))
        gateway = 100 + node.number
        commands = [
            f"link set eth0 address {underlay_mac(node.number).hex(':')}",
            "link set weave type bridge nf_call_iptables 1 nf_call_ip6tables 1",
            "link set weave up",
            f"addr add {address_of(gateway)}/24 dev weave",
            f"addr add {address_of(gateway, 6)}/64 dev weave nodad",
        ]
        own = [container for container, home in HOMES.items() if home == node.number]
        for container in own:
            peer = f"eth0 address {mac_of(container).hex(':')} mtu {MTU} netns {self.containers[container]}"
            commands.append(f"link add port{container} mtu {MTU} master weave up type veth peer name {peer}")
        run("ip", "-n", node.namespace, "-batch", "-", stdin="\n".join(commands))
        for container in own:
            commands = [
                "link set eth0 up",
                f"addr add {address_of(container)}/24 dev eth0",
                f"addr add {address_of(container, 6)}/64 dev eth0 nodad",
                *(f"route add default via {address_of(gateway, version)}" for version in FAMILIES),
            ]
            run("ip", "-n", self.containers[container], "-batch", "-", stdin="\n".join(commands))
        node.attach_programs()

    def reset(self) -> None:
        self.sockets.close()
        for node in self.nodes.values():
            run(*inside(node.namespace, "nft", "flush ruleset"))
            # A client with the port of an earlier one would be led to the previous endpoint of the Service.
            within(node.namespace, lambda: delete_udp_entries(80))
            node.reset_maps()

    def choose_path(self, path: str) -> None:
        for node in self.nodes.values():
            node.offload.clear_links()
            node.write_route()
            if path == "encapsulation":
                node.write_link(encapsulate=True)
            elif path == "direct":
                node.write_link(**DIRECT)

    def hold_lifetimes(self) -> None:
        for node in self.nodes.values():
            node.set_lifetimes(FOREVER)
            node.set_tunnel_lifetimes(FOREVER)
            node.set_lifetimes(-1, _QUEUED_UNTIL_OFFSET)

    @contextlib.contextmanager
    def count(self, host: int) -> Iterator[Counter[str]]:
        """Yields a counter that afterwards has the growth of a host's counters."""
        growth, before = Counter[str](), self.nodes[host].offload.read_counts()
        yield growth
        growth.update(self.nodes[host].offload.read_counts() - before)

    def open_socket(self, namespace: str, kind: int, family: int = socket.AF_INET) -> socket.socket:
        sock = self.sockets.enter_context(socket_in(namespace, kind, family))
        sock.settimeout(PATIENCE_S)
        return sock

    def capture(self, namespace: str, interface: str = "eth0") -> socket.socket:
        sock = self.open_socket(namespace, socket.SOCK_RAW, socket.AF_PACKET)
        sock.bind((interface, _ALL_PROTOCOLS))
        return sock

    def inject(self, frame: bytes) -> None:
        """Send a frame from the switch to host 2."""
        self.capture(self.underlay.switch, "p2").send(frame)

    def connect(
        self, kind: int, target: int = 2, version: int = 4, *, by_service: bool = False
    ) -> tuple[socket.socket, socket.socket]:
        """Connect container 1 to another one, and give the flows of both directions a lifetime that does not end."""
        client, server = (self.open_socket(self.containers[end], kind, FAMILIES[version]) for end in (1, target))
        server.bind((address_of(target, version), 0))
        destination = server.getsockname()[:2]
        if by_service:
            family, host = ("ip", destination[0]) if version == 4 else ("ip6", f"[{destination[0]}]")
            rule = f"{family} daddr {SERVICES[version]} meta l4proto {{ tcp, udp }} dnat to {host}:{destination[1]}"
            self.nodes[1].set_rules(f"chain services {{ type nat hook prerouting priority -100; {rule}; }}")
            destination = SERVICES[version], 80
        if kind == socket.SOCK_STREAM:
            server.listen()
            client.connect(destination)
            server = self.sockets.enter_context(server.accept()[0])
            server.settimeout(PATIENCE_S)
            for end in (client, server):
                # A reset is not retransmitted, so it cannot disturb the next test.
                end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("2i", 1, 0))
        else:
            client.connect(destination)
            client.send(b"hello")
            server.connect(server.recvfrom(100)[1])
        # The first packets also resolve addresses and teach the hosts the MAC addresses.
        for _ in range(3):
            exchange(client, server)
        self.hold_lifetimes()
        if kind == socket.SOCK_STREAM:
            repeat_until(lambda: None, lambda: self._resume_caching(client, server))
        return client, server

    def _resume_caching(self, client: socket.socket, server: socket.socket) -> bool:
        """Send the burst that a connection needs if a lifetime has ended.

        Return whether its lifetimes are still held.
        """
        with self.count(1) as first, self.count(2) as second:
            for _ in range(MIN_BURST):
                exchange(client, server)
        # A segment on the full path gets a lifetime of the usual length.
        if first["learned"] or second["learned"]:
            self.hold_lifetimes()
            return False
        return True


def exchange(client: socket.socket, server: socket.socket, message: bytes = b"message") -> None:
    for sender, receiver in ((client, server), (server, client)):
        sender.send(message)
        assert receiver.recv(65536) == message


@contextlib.contextmanager
def open_offload_lab() -> Iterator[OffloadLab]:
    underlay = Underlay(f"wof{os.getpid()}")
    try:
        lab = OffloadLab(underlay)
        with lab.sockets:
            yield lab
        for node in lab.nodes.values():
            node.stop()
    finally:
        underlay.remove()
