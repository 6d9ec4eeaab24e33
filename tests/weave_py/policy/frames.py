"""Builds the frames that the bridge forwards without the IP hooks, or that the rules exempt, and sends them raw."""

import contextlib
import os
import select
import socket
import struct
from collections.abc import Mapping
from ipaddress import ip_address

from lab.router import socket_in, wait_until
from tests.namespaces import within
from tests.weave_py.policy.site import Site

PORT = 5014
UDP, ICMP6 = 17, 58
_ETH_P_ALL = 3
_CONTROL_TYPE = b"\x88\xb5"
_DOT1Q, _DOT1AD = bytes.fromhex("81000000"), bytes.fromhex("88a80000")
# What precedes the EtherType of frames that Linux takes as IP without any configuration.
PRIORITY_TAGS = {
    "802.1Q": _DOT1Q,
    "802.1Q with a priority": bytes.fromhex("8100e000"),
    "802.1ad": _DOT1AD,
    "two tags": _DOT1Q * 2,
    "802.1ad and 802.1Q": _DOT1AD + _DOT1Q,
    "802.1Q and 802.1ad": _DOT1Q + _DOT1AD,
}
# The same for a pod that has VLAN devices.
VLAN_TAGS = {"VLAN 5": bytes.fromhex("81000005"), "VLAN 6 in 5": bytes.fromhex("88a8000581000006")}
DEEP_TAGS = {"three tags": _DOT1Q * 3, "eight tags": (_DOT1AD + _DOT1Q) * 4}


def _compute_checksum(content: bytes) -> bytes:
    total = sum(struct.unpack(f">{(len(content) + 1) // 2}H", content + bytes(len(content) % 2)))
    return struct.pack(">H", 0xFFFF - total % 0xFFFF)


def make_packet(source: str, destination: str, protocol: int, body: bytes, hops: int = 64) -> bytes:
    """An IP packet after its EtherType. The checksum of UDP or ICMPv6 is filled in."""
    addresses = ip_address(source).packed + ip_address(destination).packed
    offset = 6 if protocol == UDP else 2
    body = (
        body[:offset]
        + _compute_checksum(addresses + struct.pack(">HH", protocol, len(body)) + body)
        + body[offset + 2 :]
    )
    if ":" in source:
        return b"\x86\xdd" + struct.pack(">IHBB", 6 << 28, len(body), protocol, hops) + addresses + body
    header = struct.pack(">BBHIBB", 0x45, 0, 20 + len(body), 0, hops, protocol)
    return b"\x08\x00" + header + _compute_checksum(header + addresses) + addresses + body


def make_datagram(source: str, destination: str, text: bytes, port: int = PORT) -> bytes:
    return make_packet(source, destination, UDP, struct.pack(">4H", PORT, port, 8 + len(text), 0) + text)


def make_label(name: str) -> bytes:
    """The end of a frame, by which `find_arrivals` knows it."""
    return f"<{name}>".encode()


def tag_datagrams(source: str, destination: str, tags: Mapping[str, bytes]) -> dict[str, bytes]:
    return {name: tag + make_datagram(source, destination, make_label(name)) for name, tag in tags.items()}


def get_mac(namespace: str, device: str = "eth0") -> bytes:
    with socket_in(namespace, socket.SOCK_RAW, socket.AF_PACKET) as sock:
        sock.bind((device, 0))
        return sock.getsockname()[4]


def find_arrivals(place: Site, source: str, target: str, frames: Mapping[str, bytes], to: bytes = b"") -> set[str]:
    """Send frames from one pod to another's MAC address, or `to` this one. Return the names of those that arrive.

    A last frame that is not IP follows on the same CPU, and shows that the others have been forwarded or dropped.
    """
    sender, receiver = place.pods[source], place.pods[target]
    macs, last = (to or get_mac(receiver)) + get_mac(sender), os.urandom(46)
    seen: list[bytes] = []

    def send_frames() -> None:
        os.sched_setaffinity(0, {min(allowed)})
        try:
            for frame in (*frames.values(), _CONTROL_TYPE + last):
                output.send(macs + frame)
        finally:
            os.sched_setaffinity(0, allowed)

    def has_last_arrived() -> bool:
        within(sender, send_frames)
        while select.select([capture], [], [], 0.05)[0]:
            seen.append(capture.recv(2048))
            if seen[-1].endswith(last):
                return True
        return False

    allowed = os.sched_getaffinity(0)
    with contextlib.ExitStack() as stack:
        output, capture = (
            stack.enter_context(socket_in(name, socket.SOCK_RAW, socket.AF_PACKET)) for name in (sender, receiver)
        )
        output.bind(("eth0", 0))
        capture.bind(("eth0", _ETH_P_ALL))
        wait_until("the last frame arrives", has_last_arrived, 30)
    return {name for name in frames for frame in seen if frame[6:12] == macs[6:] and make_label(name) in frame}
