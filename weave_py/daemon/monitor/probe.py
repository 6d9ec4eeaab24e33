"""Test frames of `weave ping` through the overlay to a node or pod, on each data path. Blocking: call it in a thread.

Frames to a node have a local experimental Ethertype (IEEE 802, 88B5) and go from bridge to bridge. The other end counts
them and returns them on the path in use. Pods get ARP requests as in RFC 5227, or neighbour solicitations as in RFC
4862, which need no address on this host, and which network policy does not block.
"""

import contextlib
import os
import select
import socket
import struct
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address

from weave_py.host import inet6

ETHERTYPE = 0x88B5
_ARP, _IPV6 = 0x0806, 0x86DD
_HEAD = struct.Struct(">6s6sH")
# Nonce, path, number, and whether it is the echo.
_BODY = struct.Struct(">8sBBB")
_ARP_BODY = struct.Struct(">HHBBH6s4s6s4s")
_BROADCAST = b"\xff" * 6
# Of a frame with a neighbour advertisement: the protocol within IPv6, the message's type, and the target.
_ADVERTISED = struct.Struct(">20xB33xB7x16s")
_LEAST = 60
COUNT = 5
_GAP_S, _PATIENCE_S = 0.05, 1.0
LISTEN_S = 4.0


def _open(bridge: str, protocol: int) -> socket.socket:
    """Raises OSError: this needs root, and the bridge must exist."""
    sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(protocol))
    try:
        sock.bind((bridge, protocol))
    except BaseException:
        sock.close()
        raise
    return sock


def _frames(sock: socket.socket, until: float) -> Iterable[bytes]:
    # Not select(2), which cannot take a descriptor above 1023.
    poller = select.poll()
    poller.register(sock, select.POLLIN)
    while (left := until - time.monotonic()) > 0:
        if poller.poll(left * 1000):
            yield sock.recv(1 << 16)


def reflect(bridge: str, nonce: bytes, ready: Callable[[], None], seconds: float = LISTEN_S) -> dict[int, int]:
    """Return frames with this nonce for some seconds. Returns how many arrived on each path. Raises OSError."""
    came: dict[int, int] = {}
    with _open(bridge, ETHERTYPE) as sock:
        ready()
        for frame in _frames(sock, time.monotonic() + seconds):
            if len(frame) < _HEAD.size + _BODY.size:
                continue
            target, source, _ = _HEAD.unpack_from(frame)
            found, path, number, echo = _BODY.unpack_from(frame, _HEAD.size)
            if found == nonce and not echo:
                came[path] = came.get(path, 0) + 1
                body = _BODY.pack(nonce, path, number, 1)
                with contextlib.suppress(OSError):
                    sock.send(_HEAD.pack(source, target, ETHERTYPE) + body + frame[_HEAD.size + _BODY.size :])
    return came


@dataclass(slots=True)
class Trial:
    """Frames of one size on one path. `send` sends one frame. `trips` are round-trip times in seconds."""

    name: str
    size: int
    send: Callable[[bytes], None]
    trips: list[float] = field(default_factory=list)


def bounce(bridge: str, nonce: bytes, source: bytes, target: bytes, trials: list[Trial]) -> None:
    """Send the frames of each trial, and record the returned ones. Raises OSError."""
    sent: dict[tuple[int, int], float] = {}
    with _open(bridge, ETHERTYPE) as sock:

        def take(seconds: float) -> None:
            for frame in _frames(sock, time.monotonic() + seconds):
                came = time.monotonic()
                if len(frame) < _HEAD.size + _BODY.size:
                    continue
                found, path, number, echo = _BODY.unpack_from(frame, _HEAD.size)
                left = sent.pop((path, number), None) if found == nonce and echo else None
                if left is not None:
                    trials[path].trips.append(came - left)
                if len(sent) == 0:
                    return

        for number in range(COUNT):
            for path, trial in enumerate(trials):
                head = _HEAD.pack(target, source, ETHERTYPE) + _BODY.pack(nonce, path, number, 0)
                sent[path, number] = time.monotonic()
                trial.send(head.ljust(max(_LEAST, trial.size), b"\0"))
            take(_GAP_S)
        take(_PATIENCE_S)


def ask_address(
    bridge: str, source: bytes, address: IPv4Address | IPv6Address, mtu: int
) -> tuple[list[float], list[float]]:
    """Ask on the link for an address, in small frames and in ones as large as the MTU.

    Returns the round-trip times of both in seconds. Raises OSError.
    """
    small: list[float] = []
    large: list[float] = []
    if isinstance(address, IPv6Address):
        (holder, question), protocol = inet6.solicitation(address), _IPV6
    else:
        holder, protocol = _BROADCAST, _ARP
        question = _ARP_BODY.pack(1, 0x0800, 6, 4, 1, source, bytes(4), bytes(6), address.packed)
    with _open(bridge, protocol) as sock:
        for number in range(2 * COUNT):
            trips, size = (small, _LEAST) if number < COUNT else (large, mtu + _HEAD.size)
            if trips is large and not small:
                break
            begun = time.monotonic()
            sock.send((_HEAD.pack(holder, source, protocol) + question).ljust(size, b"\0"))
            for frame in _frames(sock, begun + _PATIENCE_S / 2):
                if _answers(frame, address):
                    trips.append(time.monotonic() - begun)
                    holder = frame[6:12]
                    break
    return small, large


def _answers(frame: bytes, address: IPv4Address | IPv6Address) -> bool:
    """Whether the holder of an address says that it has it."""
    if isinstance(address, IPv6Address):
        wanted = inet6.ICMPV6, inet6.ADVERTISEMENT, address.packed
        return len(frame) >= _ADVERTISED.size and _ADVERTISED.unpack_from(frame) == wanted
    if len(frame) < _HEAD.size + _ARP_BODY.size:
        return False
    _, _, _, _, operation, _, said, _, _ = _ARP_BODY.unpack_from(frame, _HEAD.size)
    return bool(operation == 2 and said == address.packed)


def nonce() -> bytes:
    """A random value that identifies the frames of one test."""
    return os.urandom(8)
