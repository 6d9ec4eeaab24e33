"""Two hosts with connected bridges, namespaces as pods, and a machine outside.

    n1, n2     hosts; their bridges `weave` are joined by `join` (a pair of veths, or whatever the caller makes)
    pods       a namespace for each set of addresses that the table of cases ever gives a pod
    outside    a machine that has every other address, and routes to each pod through the pod's host

Nobody translates addresses, so that every packet arrives as it was sent. Probes need nobody to listen: who is reached
refuses a connection, and that answer comes back.
"""

import contextlib
import errno
import os
import select
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from ipaddress import ip_address
from typing import Any

from lab.net import Underlay, load_factor, run
from lab.net import inside as command_inside
from linux.netns import run_in_namespace
from weave_py.router.bridge.device import ensure_bridge

Document = dict[str, Any]
BRIDGE = "weave"
_REFUSED = 0.4
_REACHED = 6.0
_AGAIN = 1.0
_SCTP = 132
_ICMP, _ICMP6 = 1, 58
_IP_RECVERR, _IPV6_RECVERR, _ICMP6_FILTER = 11, 25, 1
_ECHO_REQUEST, _ECHO_REQUEST6, _ECHO_REPLY6 = 8, 128, 129
# Of a node's addresses, those on its bridge.
_GATEWAYS = frozenset(("10.32.0.1", "10.32.0.2", "fd00:32::1", "fd00:32::2"))
_SYSCTLS = (
    "net.ipv4.ip_forward=1",
    "net.ipv4.conf.all.rp_filter=0",
    "net.ipv4.conf.default.rp_filter=0",
    "net.ipv4.icmp_ratelimit=0",
    "net.ipv6.icmp.ratelimit=0",
    "net.ipv6.conf.all.forwarding=1",
    "net.ipv6.conf.all.accept_dad=0",
    "net.ipv6.conf.default.accept_dad=0",
)


@dataclass(frozen=True, slots=True)
class Probe:
    """The first packet of a connection, sent in a namespace, and the expected answer."""

    namespace: str
    source: str
    destination: str
    protocol: str
    port: int = 0


@dataclass(slots=True)
class Site:
    """`prefix` names its namespaces; `hosts` maps nodes to their namespaces."""

    underlay: Underlay
    nodes: dict[str, list[str]]
    hosts: dict[str, str] = field(default_factory=dict)
    pods: dict[str, str] = field(default_factory=dict)
    outside: str = ""
    mtu: int = 1400
    ports: dict[str, str] = field(default_factory=dict)
    placement: dict[str, str] = field(default_factory=dict)
    # `weave`; or as another CNI plugin: `bridge`, with routes between the nodes, or `ptp`, with routed ports.
    wiring: str = "weave"

    @property
    def bridge(self) -> str:
        """The bridge's name in the rules."""
        return "veth*" if self.wiring == "ptp" else BRIDGE

    def namespace_of(self, address: str) -> str:
        """The namespace with an address; outside for unknown ones."""
        for node, addresses in self.nodes.items():
            if address in addresses:
                return self.hosts[node]
        return self.pods.get(address, self.outside)

    def on_host(self, node: str, work: Callable[[], Any]) -> Any:
        """Call a function in a host's namespace."""
        return run_in_namespace(f"/run/netns/{self.hosts[node]}", work)

    # --- making it ---

    def make(self, foreign: Sequence[str]) -> None:
        """Create the hosts and the outside machine, which has the `foreign` addresses."""
        outside = self.underlay.host(9)
        self.outside = outside.namespace
        for number, (node, addresses) in enumerate(self.nodes.items(), 1):
            host = self.underlay.host(number)
            self.hosts[node] = host.namespace
            _set_sysctls(host.namespace)
            own = [one for one in addresses if one not in _GATEWAYS]
            _run_ip_batch(host.namespace, [f"addr add {one}/{_host_prefix_length(one)} dev lo" for one in own])
        _set_sysctls(self.outside)
        _run_ip_batch(self.outside, [f"addr add {one}/{_host_prefix_length(one)} dev lo" for one in foreign])
        for number, (node, addresses) in enumerate(self.nodes.items(), 1):
            # Everything that is nobody's on a host is outside, and a host is known by its address on the underlay.
            via4, via6 = outside.address, outside.address6
            _run_ip_batch(self.hosts[node], [f"route replace 0.0.0.0/0 via {via4}", f"route replace ::/0 via {via6}"])
            here = self.underlay.host(number)
            ways = [f"route replace {one} via {here.address6 if ':' in one else here.address}" for one in addresses]
            others = [self.outside, *(name for other, name in self.hosts.items() if other != node)]
            for namespace in others:
                _run_ip_batch(namespace, ways)

    def make_bridges(self) -> None:
        """Create bridges without a router, connected by a cable."""
        for number, namespace in enumerate(self.hosts.values(), 1):
            mac = f"0a:00:00:00:00:0{number}"
            run_in_namespace(f"/run/netns/{namespace}", partial(ensure_bridge, BRIDGE, mac, 1400))
        one, other = self.hosts.values()
        if self.wiring == "weave":
            run("ip", "-n", one, "link", "add", "mesh", "type", "veth", "peer", "name", "mesh", "netns", other)
            for namespace in (one, other):
                run("ip", "-n", namespace, "link", "set", "mesh", "master", BRIDGE, "up")
        self.give_addresses()

    def give_addresses(self) -> None:
        """Give the bridges the nodes' addresses."""
        for node, addresses in self.nodes.items():
            own = [one for one in addresses if one in _GATEWAYS]
            _run_ip_batch(
                self.hosts[node],
                [f"addr add {one}/{_host_prefix_length(one)} dev {BRIDGE}{' nodad' * (':' in one)}" for one in own],
            )

    def add_pod(self, node: str, addresses: Sequence[str]) -> None:
        """Create a pod on a node; its gateway is the node's address on the bridge."""
        host, number = self.hosts[node], len(set(self.pods.values())) + 1
        name, port = f"{self.underlay.prefix}-c{number}", f"vethwepl{number}"
        run("ip", "netns", "add", name)
        _set_sysctls(name)
        run(
            "ip",
            "-n",
            host,
            "link",
            "add",
            port,
            "mtu",
            str(self.mtu),
            "type",
            "veth",
            "peer",
            "name",
            "eth0",
            "netns",
            name,
        )
        gateways = [one for one in self.nodes[node] if one in _GATEWAYS]
        if self.wiring == "ptp":
            _run_ip_batch(host, [f"link set {port} up", *(f"addr add {one} dev {port} nodad" for one in gateways)])
        else:
            run("ip", "-n", host, "link", "set", port, "master", BRIDGE, "up")
        row = ["link set lo up", f"link set eth0 mtu {self.mtu} up"]
        if self.wiring == "weave":
            row += [f"addr add {one}/{16 if ':' not in one else 32} dev eth0 nodad" for one in addresses]
        else:
            row += [f"addr add {one} dev eth0 nodad" for one in addresses]
            # The table's pods have no subnet for each node, so each neighbour on the link gets a route.
            neighbours = [one for one, at in self.placement.items() if at == node and self.wiring == "bridge"]
            row += [f"route add {one} dev eth0" for one in (*gateways, *neighbours)]
            for neighbour in {self.pods[one] for one in neighbours}:
                _run_ip_batch(neighbour, [f"route replace {one} dev eth0" for one in addresses])
        row += [
            f"route add {'::' if ':' in one else '0.0.0.0'}/0 via {one}" for one in self.nodes[node] if one in _GATEWAYS
        ]
        _run_ip_batch(name, row)
        here = self.underlay.host(list(self.nodes).index(node) + 1)
        for one in addresses:
            self.pods[one] = name
            self.ports[one] = port
            self.placement[one] = node
            via = here.address6 if ":" in one else here.address
            _run_ip_batch(host, [f"route replace {one} dev {port if self.wiring == 'ptp' else BRIDGE}"])
            for namespace in (self.outside, *(other for other in self.hosts.values() if other != host)):
                _run_ip_batch(namespace, [f"route replace {one} via {via}"])

    def remove(self) -> None:
        self.underlay.remove()

    # --- probes ---

    def reached(self, probes: Sequence[Probe], expected: Sequence[bool]) -> list[bool]:
        """Whether each probe is answered. Probes that should be are repeated and awaited longer."""
        found = [False] * len(probes)
        with contextlib.ExitStack() as stack:
            sent = [run_in_namespace(f"/run/netns/{probe.namespace}", partial(_SentProbe, probe)) for probe in probes]
            for one in sent:
                stack.callback(one.sock.close)
            started = again = time.monotonic()
            while waiting := {one.sock.fileno(): number for number, one in enumerate(sent) if not found[number]}:
                patient = any(expected[number] for number in waiting.values())
                left = started + (_REACHED * load_factor() if patient else _REFUSED) - time.monotonic()
                if left <= 0:
                    break
                if time.monotonic() > again + _AGAIN:
                    again = time.monotonic()
                    for number in waiting.values():
                        sent[number].send_packet()
                poll = select.poll()
                for descriptor, number in waiting.items():
                    connecting = probes[number].protocol == "TCP"
                    poll.register(descriptor, select.POLLIN | select.POLLERR | select.POLLOUT * connecting)
                for descriptor, _event in poll.poll(1000 * min(left, _AGAIN)):
                    found[waiting[descriptor]] |= sent[waiting[descriptor]].read_answer()
        return found


class _SentProbe:
    """A probe's socket in the calling thread's namespace, after its first packet was sent."""

    def __init__(self, probe: Probe) -> None:
        self._probe = probe
        self.sock = _open_socket(probe)
        self._destination = resolve_address(probe.destination, probe.port)
        self._packet = b"probe"
        if probe.protocol == "SCTP":
            self._packet = sctp_init(probe.port)
        elif probe.protocol == "ICMP":
            self._packet = _echo_request(probe)
        self.send_packet()

    def send_packet(self) -> None:
        """Send the packet, unless the protocol is TCP, whose packets the kernel sends and repeats."""
        if self._probe.protocol != "TCP":
            with contextlib.suppress(OSError):
                self.sock.send(self._packet)

    def read_answer(self) -> bool:
        """Whether an answer to this probe has arrived. Call it when the socket is ready.

        A raw socket receives the replies and ICMP errors of all probes with its protocol and addresses.
        """
        if self._probe.protocol == "TCP" and self.sock.connect_ex(self._destination) == errno.EHOSTUNREACH:
            # Address resolution has failed, perhaps one that an earlier probe began. Try again.
            self.sock.connect_ex(self._destination)
            return False
        if self.sock.type != socket.SOCK_RAW:
            return True
        sctp = self._probe.protocol == "SCTP"
        # The ports of SCTP; the identifier and sequence number of an echo request.
        key = slice(0, 4) if sctp else slice(4, 8)
        if any(quoted[key] == self._packet[key] for quoted in self._drain_queue(socket.MSG_ERRQUEUE)):
            return True
        expected = self._packet[2:4] + self._packet[:2] if sctp else self._packet[key]
        ip_header = 20 if self.sock.family == socket.AF_INET else 0
        return any(reply[ip_header:][key] == expected for reply in self._drain_queue(0))

    def _drain_queue(self, flags: int) -> Iterator[bytes]:
        with contextlib.suppress(OSError):
            while True:
                yield self.sock.recv(2048, flags)


def _open_socket(probe: Probe) -> socket.socket:
    six = ":" in probe.destination
    family = socket.AF_INET6 if six else socket.AF_INET
    numbers = {"ICMP": (_ICMP6 if six else _ICMP), "SCTP": _SCTP}
    if probe.protocol == "TCP":
        sock = socket.socket(family, socket.SOCK_STREAM)
    elif probe.protocol == "UDP":
        sock = socket.socket(family, socket.SOCK_DGRAM)
    else:
        sock = socket.socket(family, socket.SOCK_RAW, numbers[probe.protocol])
    sock.setblocking(False)
    if probe.protocol != "TCP":
        level, option = (socket.IPPROTO_IPV6, _IPV6_RECVERR) if six else (socket.IPPROTO_IP, _IP_RECVERR)
        sock.setsockopt(level, option, 1)
    if six and probe.protocol == "ICMP":
        # Only echo replies: neighbour discovery arrives on the same socket, regardless of policy.
        blocked = [0xFFFFFFFF] * 8
        blocked[_ECHO_REPLY6 // 32] ^= 1 << _ECHO_REPLY6 % 32
        sock.setsockopt(_ICMP6, _ICMP6_FILTER, struct.pack("=8I", *blocked))
    sock.bind(resolve_address(probe.source, 0))
    with contextlib.suppress(BlockingIOError):
        sock.connect(resolve_address(probe.destination, probe.port if probe.protocol in ("TCP", "UDP") else 0))
    return sock


def resolve_address(address: str, port: int) -> tuple[Any, ...]:
    """The socket address in this thread's namespace. A link-local address names its interface, as in `fe80::1%eth0`."""
    text, _, interface = address.partition("%")
    return (text, port, 0, socket.if_nametoindex(interface)) if interface else (text, port)


def sctp_init(port: int, source: int = 0) -> bytes:
    """The first packet of an SCTP association, with its checksum. Source: RFC 9260."""
    source = source or 32768 + int.from_bytes(os.urandom(2), "big") % 28000
    tag = os.urandom(4)
    chunk = struct.pack(">BBH4sIHHI", 1, 0, 20, tag, 65536, 1, 1, int.from_bytes(tag, "big"))
    header = struct.pack(">HHI", source, port, 0)
    return header + struct.pack("<I", _crc32c(header + bytes(4) + chunk)) + chunk


def _crc32c(content: bytes) -> int:
    value = 0xFFFFFFFF
    for byte in content:
        value ^= byte
        for _ in range(8):
            value = value >> 1 ^ (0x82F63B78 if value & 1 else 0)
    return value ^ 0xFFFFFFFF


def _echo_request(probe: Probe) -> bytes:
    """An echo request. Of IPv6 the kernel computes the checksum, which covers the addresses."""
    kind = _ECHO_REQUEST6 if ":" in probe.destination else _ECHO_REQUEST
    packet = struct.pack(">BBHHH", kind, 0, 0, int.from_bytes(os.urandom(2), "big"), 1) + b"probe..."
    total = sum(struct.unpack(f">{len(packet) // 2}H", packet))
    total = (total & 0xFFFF) + (total >> 16)
    return packet[:2] + struct.pack(">H", ~(total + (total >> 16)) & 0xFFFF) + packet[4:]


def _host_prefix_length(address: str) -> int:
    return 128 if ":" in address else 32


def _set_sysctls(namespace: str) -> None:
    run(*command_inside(namespace, "sysctl", "-q", "-w", *_SYSCTLS))


def _run_ip_batch(namespace: str, lines: Sequence[str]) -> None:
    run("ip", "-n", namespace, "-batch", "-", stdin="\n".join(lines) + "\n")


_number = 0
_guard = threading.Lock()


@contextlib.contextmanager
def site(nodes: dict[str, list[str]], foreign: Sequence[str], wiring: str = "weave") -> Iterator[Site]:
    """Hosts without bridges and pods; removed at the end."""
    global _number
    with _guard:
        _number += 1
    made = Site(Underlay(f"np{os.getpid()}-{_number}"), nodes, wiring=wiring)
    try:
        made.make([one for one in foreign if ip_address(one)])
        yield made
    finally:
        made.remove()
