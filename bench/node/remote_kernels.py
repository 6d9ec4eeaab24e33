"""The kernels of all simulated nodes: a process that answers VXLAN at once, however busy their routers are.

It answers kernel probes, ARP and neighbour solicitations, and reflects heartbeats. The pods' IP packets pass through a
TUN device into this network namespace, where the address of every simulated pod is local. A node answers on the way
that the router's last frame to it has taken: directly, or through its parent.
"""

import contextlib
import fcntl
import os
import select
import socket
import struct
from bisect import bisect_right
from collections.abc import Sequence
from ipaddress import IPv4Address, summarize_address_range
from multiprocessing.sharedctypes import RawArray
from pathlib import Path

from bench.node.layout import (
    HOSTS,
    POD_RANGE,
    POD_RANGE6,
    REAL_NODE,
    divide_pod_range,
    locate_node,
    make_mac,
    make_short_id,
)
from fastdp.codec import encode_packet
from lab.net import run
from lab.router import peer_name
from mesh.base.config import DEFAULT_PORT
from mesh.base.probing import ProbeKind
from mesh.overlay.frames import checksum, is_special

ROUTER_VXLAN = locate_node(REAL_NODE), DEFAULT_PORT + 1
BROADCAST = b"\xff" * 6
# This padding tells a first request for an address from the unicasts with which a kernel confirms one.
COUNTED = b"counted"
_IPV4, _ARP, _IPV6 = b"\x08\x00", b"\x08\x06", b"\x86\xdd"
_ARP_REQUEST, _ARP_REPLY = (_ARP + bytes.fromhex(f"000108000604000{operation}") for operation in (1, 2))
_SOLICITATION, _ADVERTISEMENT = 135, 136
_PROBE_REQUEST, _PROBE_REPLY = bytes(24) + bytes((ProbeKind.REQUEST,)), bytes(24) + bytes((ProbeKind.REPLY, 0))
_IP_PKTINFO, _SO_RCVBUFFORCE, _TUNSETIFF, _IFF_TUN_NO_PI = 8, 33, 0x400454CA, 0x1001
_DEVICE = "pods"


class LocalMacs:
    """The MAC addresses of the real node's pods, by packed IP address, in memory that child processes share."""

    def __init__(self) -> None:
        self._macs = RawArray("Q", POD_RANGE.num_addresses)

    def set(self, address: bytes, mac: bytes) -> None:
        self._macs[int.from_bytes(address[-4:]) % len(self._macs)] = int.from_bytes(mac)

    def get(self, address: bytes) -> bytes:
        return int.to_bytes(self._macs[int.from_bytes(address[-4:]) % len(self._macs)], 6)


def encode_arp_request(source: bytes, target: bytes, destination_mac: bytes = BROADCAST, mac: bytes = b"") -> bytes:
    """Return a request from a simulated pod, or from the local one with this `mac`."""
    mac = mac or make_mac(source)
    return destination_mac + mac + _ARP_REQUEST + mac + source + bytes(6) + target


def route_pods(nodes: int) -> None:
    """Create the TUN device as the way to the real node's pods, and make all other pods' addresses local."""
    span = divide_pod_range(nodes)[REAL_NODE]
    (real,) = summarize_address_range(IPv4Address(span.start), IPv4Address(span.end - 1))
    lines = [f"tuntap add {_DEVICE} mode tun", f"link set {_DEVICE} up"]
    for everything, part in ((POD_RANGE, real), (POD_RANGE6, f"{POD_RANGE6[span.start]}/{96 + real.prefixlen}")):
        lines += [f"route add local {everything} dev lo", f"route add {part} dev {_DEVICE} table local"]
    run("ip", "-batch", "-", stdin="\n".join(lines))
    Path("/proc/sys/net/ipv6/ip_nonlocal_bind").write_text("1")


class RemoteKernels:
    """The answering process. `parents` has the router's neighbour on the way to each node."""

    def __init__(self, nodes: int, real_short_id: int, macs: LocalMacs, parents: Sequence[int]) -> None:
        self._macs, self._parents = macs, parents
        # The benchmark reads these two: whether the router's last frame to each node came directly, and the numbers of
        # `COUNTED` ARP requests that were directed and flooded.
        self.is_direct, self.arp_requests = RawArray("B", nodes + 1), RawArray("Q", 2)
        self._starts = [span.start for span in divide_pod_range(nodes).values()]
        numbers = range(nodes + 1)
        self._headers = [encode_packet(make_short_id(real_short_id, n), real_short_id, b"") for n in numbers]
        self._sources = [[(socket.IPPROTO_IP, _IP_PKTINFO, bytes(4) + HOSTS[n].packed + bytes(4))] for n in numbers]
        self._resolved: set[bytes] = set()
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)
        self._socket.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 32 << 20)
        self._socket.bind(("", DEFAULT_PORT + 1))

    def run(self) -> None:
        """Run until killed."""
        # A kernel does not wait for other processes either.
        os.setsid()
        with contextlib.suppress(PermissionError):
            os.nice(-10)
        tun = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(tun, _TUNSETIFF, struct.pack("16sH22x", _DEVICE.encode(), _IFF_TUN_NO_PI))
        poller = select.poll()
        poller.register(tun, select.POLLIN)
        poller.register(self._socket, select.POLLIN)
        while True:
            for descriptor, _ in poller.poll():
                if descriptor == tun:
                    self._send_packet(os.read(tun, 2048))
                else:
                    datagram, ((_, _, addresses),), _, _ = self._socket.recvmsg(2048, 64)
                    self._receive_frame(int.from_bytes(addresses[-2:]), datagram[8:], tun)

    def _find_node(self, address: bytes) -> int:
        return bisect_right(self._starts, int.from_bytes(address[-4:]))

    def _receive_frame(self, node: int, frame: bytes, tun: int) -> None:
        if frame.startswith(_PROBE_REQUEST):
            self._send_frame(node, _PROBE_REPLY + bytes.fromhex(peer_name(node).replace(":", "")) + frame[32:], node)
        elif is_special(frame):
            self._send_frame(node, frame, node)
        elif frame[6:12] == make_mac(frame[6:12]):
            return  # The router has relayed a simulated pod's flood.
        elif frame[12:14] == _ARP:
            target, mac = frame[38:42], make_mac(frame[38:42])
            if frame.startswith(_ARP_REQUEST, 12) and (owner := self._find_receiver(frame, target, node)):
                self.arp_requests[frame[0] & 1] += frame.endswith(COUNTED)
                self._send_frame(owner, frame[6:12] + mac + _ARP_REPLY + mac + target + frame[22:32])
        elif frame[12:14] == _IPV6 and frame[20] == socket.IPPROTO_ICMPV6 and frame[54] == _SOLICITATION:
            is_for_pod = frame.startswith(POD_RANGE6.network_address.packed[:12], 62)
            if is_for_pod and (owner := self._find_receiver(frame, frame[62:78], node)):
                self._send_frame(owner, _answer_solicitation(frame))
        elif frame[:6] == make_mac(frame[:6]):
            owner = self._find_node(frame[:6])
            self.is_direct[owner] = owner == node
            os.write(tun, frame[14:])

    def _find_receiver(self, frame: bytes, address: bytes, hop: int) -> int:
        """Return the node that has an address; 0 if the frame is a flood, and the node does not get this hop's copy."""
        owner = self._find_node(address)
        return 0 if frame[0] & 1 and hop != self._parents[owner] else owner

    def _send_packet(self, packet: bytes) -> None:
        kind, source, target = (_IPV4, packet[12:16], packet[16:20])
        if packet[0] >> 4 == 6:
            kind, source, target = _IPV6, packet[8:24], packet[24:40]
        node, mac = self._find_node(source), self._macs.get(target)
        if not any(mac):
            return
        if kind == _IPV4 and source + mac not in self._resolved:
            self._resolved.add(source + mac)
            self._send_frame(node, encode_arp_request(source, target, mac))
        self._send_frame(node, mac + make_mac(source) + kind + packet)

    def _send_frame(self, node: int, frame: bytes, hop: int = 0) -> None:
        hop = hop or (node if self.is_direct[node] else self._parents[node])
        self._socket.sendmsg((self._headers[node], frame), self._sources[hop], 0, ROUTER_VXLAN)


def _answer_solicitation(frame: bytes) -> bytes:
    """Return the solicited neighbour advertisement. Source: RFC 4861, section 4.4."""
    sender, target = frame[22:38], frame[62:78]
    message = bytearray((_ADVERTISEMENT, 0, 0, 0, 0x60, 0, 0, 0)) + target + b"\2\1" + make_mac(target)
    pseudo_header = target + sender + struct.pack(">II", len(message), socket.IPPROTO_ICMPV6)
    message[2:4] = checksum(pseudo_header + message).to_bytes(2)
    header = struct.pack(">IHBB", 6 << 28, len(message), socket.IPPROTO_ICMPV6, 255) + target + sender
    return frame[6:12] + make_mac(target) + _IPV6 + header + message
