"""Builds forged packets, and finds the scenarios' messages in captures. A message begins with a label."""

import contextlib
import fcntl
import re
import socket
import struct
from collections.abc import Iterable, Iterator
from ipaddress import ip_address
from typing import NamedTuple

from lab.router import socket_in
from mesh.overlay.frames import checksum

FIN, SYN, RST, ACK = 0x01, 0x02, 0x04, 0x10
VXLAN_PORT, SLEEVE_PORT = 6784, 6783
SO_RCVBUFFORCE = 33
_LABEL = re.compile(rb"<(\d+):([a-z-]+):(\d+)>")
_ETH_P_ALL, _SOL_PACKET, _PACKET_ADD_MEMBERSHIP, _PACKET_MR_PROMISC, _PACKET_IGNORE_OUTGOING = 3, 263, 1, 1, 23
_IPV6 = b"\x86\xdd"

Endpoint = tuple[str, int]


def make_message(seed: int, series: str, number: int, size: int) -> bytes:
    """Return a label, followed by bytes that depend on the number and the offset."""
    label = f"<{seed}:{series}:{number}>".encode()
    pattern = bytes(range(128 + number % 64, 256))
    return (label + pattern * (size // len(pattern) + 1))[: max(size, len(label))]


def encode_tcp(source: Endpoint, target: Endpoint, flags: int, sequence: int, ack: int, payload: bytes) -> bytes:
    """Return an IP packet with a TCP segment."""
    before = struct.pack(">HHIIBBH", source[1], target[1], sequence % 2**32, ack, 0x50, flags, 512)
    return _encode_ip(source[0], target[0], socket.IPPROTO_TCP, before, bytes(2) + payload)


def encode_udp(source: Endpoint, target: Endpoint, payload: bytes) -> bytes:
    """Return an IP packet with a UDP datagram."""
    before = struct.pack(">HHH", source[1], target[1], 8 + len(payload))
    return _encode_ip(source[0], target[0], socket.IPPROTO_UDP, before, payload)


def _encode_ip(source: str, target: str, protocol: int, before_checksum: bytes, after_checksum: bytes) -> bytes:
    addresses = ip_address(source).packed + ip_address(target).packed
    length = len(before_checksum) + 2 + len(after_checksum)
    total = checksum(addresses + struct.pack(">HH", protocol, length) + before_checksum + after_checksum) or 0xFFFF
    if ":" in source:
        header = struct.pack(">IHBB", 6 << 28, length, protocol, 64)
    else:
        header = struct.pack(">BxHxxHBB", 0x45, 20 + length, 0x4000, 64, protocol)
        header += checksum(header + addresses).to_bytes(2)
    return header + addresses + before_checksum + total.to_bytes(2) + after_checksum


def send_packets(namespace: str, packets: Iterable[bytes], target: str) -> None:
    """Send IP packets along a namespace's routes."""
    family = socket.AF_INET6 if ":" in target else socket.AF_INET
    with socket_in(namespace, socket.SOCK_RAW, family, socket.IPPROTO_RAW) as sock:
        for packet in packets:
            sock.sendto(packet, (target, 0))


class Sighting(NamedTuple):
    """A message in a captured frame. The fields from `source_mac` on are those of the frame's outermost headers."""

    seed: int
    series: str
    number: int
    interface: str
    source_mac: str
    traffic_class: int
    ttl: int
    ports: tuple[int, int]


class Capture:
    """A packet socket on one interface, or on all. Like tcpdump, `promiscuous` also sees outgoing frames."""

    def __init__(self, namespace: str, interface: str = "", *, promiscuous: bool = False) -> None:
        self._socket = socket_in(
            namespace, socket.SOCK_RAW, socket.AF_PACKET, socket.htons(_ETH_P_ALL) * (not interface)
        )
        self._socket.setblocking(False)
        self._socket.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 1 << 26)
        self._socket.setsockopt(_SOL_PACKET, _PACKET_IGNORE_OUTGOING, not promiscuous)
        if interface:
            self._socket.bind((interface, _ETH_P_ALL))
        if promiscuous:
            index = find_index(self._socket, interface)
            self._socket.setsockopt(
                _SOL_PACKET, _PACKET_ADD_MEMBERSHIP, struct.pack("iHH8x", index, _PACKET_MR_PROMISC, 0)
            )
        # The totals of all frames that were read.
        self.frames = self.bytes = 0

    def read_sightings(self) -> list[Sighting]:
        """Return the messages in the frames since the last call."""
        sightings: list[Sighting] = []
        with contextlib.suppress(BlockingIOError):
            while True:
                frame, address = self._socket.recvfrom(1 << 17)
                self.frames, self.bytes = self.frames + 1, self.bytes + len(frame)
                sightings += _parse_sightings(frame, address[0])
        return sightings

    def close(self) -> None:
        self._socket.close()


def find_index(sock: socket.socket, interface: str) -> int:
    """Return the index of an interface in a socket's namespace. Source: netdevice(7), SIOCGIFINDEX."""
    return int(struct.unpack("16xi20x", fcntl.ioctl(sock, 0x8933, struct.pack("16s24x", interface.encode())))[0])


def _parse_sightings(frame: bytes, interface: str) -> Iterator[Sighting]:
    for seed, series, number in _LABEL.findall(frame):
        if frame[12:14] == _IPV6:
            traffic_class, ttl, transport = int.from_bytes(frame[14:16]) >> 4 & 0xFF, frame[21], 54
        else:
            traffic_class, ttl, transport = frame[15], frame[22], 34
        headers = frame[6:12].hex(":"), traffic_class, ttl, struct.unpack_from(">HH", frame, transport)
        yield Sighting(int(seed), series.decode(), int(number), interface, *headers)
