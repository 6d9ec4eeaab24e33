"""Finds out which MAC addresses answer ARP or neighbour discovery for an IP address.

A probe changes no neighbour's entry for the address, and the bridge needs no IP address for it: the ARP probe has the
sender 0.0.0.0, and the neighbour solicitation a link-local address made of the bridge's MAC address.
Source: RFC 5227, section 2.1.1; RFC 4861, sections 4.3 and 4.4.
"""

import _thread
import contextlib
import select
import socket
import time
from collections.abc import Collection, Iterator
from ipaddress import IPv6Address

from weave_py.host.inet6 import ADVERTISEMENT, ICMPV6, resolution

_ETH_P_ARP, _ETH_P_IPV6 = 0x0806, 0x86DD
_ARP_REQUEST, _ARP_REPLY = b"\0\1\x08\0\6\4\0\1", b"\0\1\x08\0\6\4\0\2"
# So many answers fit into a socket's buffer.
_BATCH = 64

# A packed IP address, and a MAC address that answered for it.
Answer = tuple[bytes, bytes]


def find_owners(
    bridge: str, probes: Collection[tuple[str, bytes]], wait_s: float, enough: Collection[Answer] = ()
) -> set[Answer]:
    """Send a probe for each (interface, packed address), and collect answers for `wait_s`, or until `enough` have come.

    The interface is the bridge, to reach the whole network, or one of its ports. Blocks. Raises OSError.
    """
    found: set[Answer] = set()
    with contextlib.ExitStack() as stack:
        protocols = {_protocol(address) for _, address in probes}
        sockets = {protocol: stack.enter_context(_listen(bridge, protocol)) for protocol in protocols}
        for number, (interface, address) in enumerate(probes, 1):
            sock = sockets[_protocol(address)]
            # The port may be down, or gone.
            with contextlib.suppress(OSError):
                sock.sendto(_probe(sock.getsockname()[4], address), (interface, _protocol(address)))
            if number % _BATCH == 0:
                found.update(_read_answers(sockets.values(), 0.0))
        end = time.monotonic() + wait_s
        while sockets and not (enough and found.issuperset(enough)) and (left := end - time.monotonic()) > 0:
            found.update(_read_answers(sockets.values(), left))
    return found


def _protocol(address: bytes) -> int:
    return _ETH_P_ARP if len(address) == 4 else _ETH_P_IPV6


@contextlib.contextmanager
def _listen(bridge: str, protocol: int) -> Iterator[socket.socket]:
    sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
    try:
        sock.bind((bridge, protocol))
        yield sock
    finally:
        # Closing a packet socket takes an RCU grace period.
        _thread.start_new_thread(sock.close, ())


def _probe(source: bytes, address: bytes) -> bytes:
    if len(address) == 4:
        destination, packet = b"\xff" * 6, _ARP_REQUEST + source + bytes(4 + 6) + address
    else:
        destination, packet = resolution(source, IPv6Address(address))
    return destination + source + _protocol(address).to_bytes(2, "big") + packet


def _read_answers(sockets: Collection[socket.socket], wait_s: float) -> Iterator[Answer]:
    poll = select.poll()
    for sock in sockets:
        poll.register(sock, select.POLLIN)
    poll.poll(wait_s * 1000)
    for sock in sockets:
        with contextlib.suppress(BlockingIOError):
            # Bounded, since all IPv6 packets to the host arrive here, too.
            for _ in range(4 * _BATCH):
                frame, (_, protocol, kind, _, _) = sock.recvfrom(128)
                if kind != socket.PACKET_HOST:
                    continue
                if protocol == _ETH_P_ARP and frame[14:22] == _ARP_REPLY:
                    yield frame[28:32], frame[22:28]
                elif protocol == _ETH_P_IPV6 and frame[20:21] + frame[54:55] == bytes((ICMPV6, ADVERTISEMENT)):
                    yield frame[62:78], frame[6:12]
