"""Duplicate address detection: finds the MAC addresses that answer ARP or neighbour discovery for an IP address.

A probe changes no neighbour's cache entry, and the bridge needs no IP address for it: an ARP probe has the sender
0.0.0.0, and a neighbour solicitation has a link-local source that is derived from the bridge's MAC address.
Source: RFC 5227, section 2.1.1; RFC 4861, sections 4.3 and 4.4.
"""

import contextlib
import select
import socket
import time
from collections.abc import Collection, Iterator, Set
from ipaddress import IPv6Address

from weave_py.router.bridge.inet6 import ADVERTISEMENT, ICMPV6, ROUTER_FLAG, build_solicitation
from weave_py.router.bridge.packet_socket import open_packet_socket

_ETH_P_ARP, _ETH_P_IPV6 = 0x0806, 0x86DD
_ARP_REQUEST, _ARP_REPLY = b"\0\1\x08\0\6\4\0\1", b"\0\1\x08\0\6\4\0\2"
# This many replies fit into a socket's buffer.
_PROBES_PER_READ = 64

# A packed IP address, and a MAC address that answered for it.
ProbeReply = tuple[bytes, bytes]


def find_owners(
    bridge: str, probes: Collection[tuple[str, bytes]], wait_s: float, enough: Set[ProbeReply] = frozenset()
) -> dict[ProbeReply, bool]:
    """Send a probe for each interface and packed address; collect replies for `wait_s`, or until `enough` have come.

    The interface is the bridge, to reach the whole network, or one of its ports. Returns each reply with whether it
    comes from an IPv6 router. Blocks. Raises OSError.
    """
    replies: dict[ProbeReply, bool] = {}
    with contextlib.ExitStack() as stack:
        protocols = {_get_ethertype(address) for _, address in probes}
        sockets = {protocol: stack.enter_context(open_packet_socket(bridge, protocol)) for protocol in protocols}
        for sock in sockets.values():
            sock.setblocking(False)
        for number, (interface, address) in enumerate(probes, 1):
            sock = sockets[_get_ethertype(address)]
            # The port may be down or deleted.
            with contextlib.suppress(OSError):
                sock.sendto(_build_probe(sock.getsockname()[4], address), (interface, _get_ethertype(address)))
            if number % _PROBES_PER_READ == 0:
                replies.update(_read_replies(sockets.values(), 0.0))
        deadline = time.monotonic() + wait_s
        while (
            sockets and not (enough and replies.keys() >= enough) and (remaining_s := deadline - time.monotonic()) > 0
        ):
            replies.update(_read_replies(sockets.values(), remaining_s))
    return replies


def _get_ethertype(address: bytes) -> int:
    return _ETH_P_ARP if len(address) == 4 else _ETH_P_IPV6


def _build_probe(source: bytes, address: bytes) -> bytes:
    if len(address) == 4:
        destination, packet = b"\xff" * 6, _ARP_REQUEST + source + bytes(4 + 6) + address
    else:
        destination, packet = build_solicitation(source, IPv6Address(address))
    return destination + source + _get_ethertype(address).to_bytes(2, "big") + packet


def _read_replies(sockets: Collection[socket.socket], wait_s: float) -> Iterator[tuple[ProbeReply, bool]]:
    poll = select.poll()
    for sock in sockets:
        poll.register(sock, select.POLLIN)
    poll.poll(wait_s * 1000)
    for sock in sockets:
        with contextlib.suppress(BlockingIOError):
            # The loop is bounded, because all other IPv6 packets to this host arrive here as well.
            for _ in range(4 * _PROBES_PER_READ):
                frame, (_, protocol, kind, _, _) = sock.recvfrom(128)
                if kind != socket.PACKET_HOST:
                    continue
                if protocol == _ETH_P_ARP and frame[14:22] == _ARP_REPLY:
                    yield (frame[28:32], frame[22:28]), False
                elif protocol == _ETH_P_IPV6 and frame[20:21] + frame[54:55] == bytes((ICMPV6, ADVERTISEMENT)):
                    yield (frame[62:78], frame[6:12]), bool(int.from_bytes(frame[58:59], "big") & ROUTER_FLAG)
