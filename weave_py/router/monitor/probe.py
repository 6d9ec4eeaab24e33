"""The probes of `weave ping`, which cross the overlay to a node or pod. Sending blocks, so do it in a thread.

Probes to a node have the local experimental EtherType 0x88B5 (IEEE 802) and go from bridge to bridge. The target counts
them and reflects them over the data path in use. Pods get ARP probes (RFC 5227) or neighbour solicitations for
duplicate address detection (RFC 4862). Those need no address on this host, and network policy does not block them.
"""

import asyncio
import contextlib
import select
import socket
import struct
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address
from typing import Any

from linux.netlink.links import read_mtu
from weave_py.router.bridge import inet6
from weave_py.router.bridge.packet_socket import open_packet_socket
from weave_py.router.monitor.timing import TIMING

ETHERTYPE = 0x88B5
_ARP, _IPV6 = 0x0806, 0x86DD
_ETHERNET = struct.Struct(">6s6sH")
# The nonce, the index of the trial, the sequence number, and whether the frame is a reflection.
_PROBE = struct.Struct(">8sBBB")
_ARP_BODY = struct.Struct(">HHBBH6s4s6s4s")
_BROADCAST = b"\xff" * 6
# In a frame with a neighbour advertisement: the IPv6 next header, the ICMPv6 type, and the target address.
_ADVERTISEMENT = struct.Struct(">20xB33xB7x16s")
_MIN_FRAME_BYTES = 60
COUNT = 5


def _read_frames(sock: socket.socket, until: float) -> Iterable[bytes]:
    # select(2) cannot take a descriptor above 1023, so use poll(2).
    poller = select.poll()
    poller.register(sock, select.POLLIN)
    while (remaining := until - time.monotonic()) > 0:
        if poller.poll(remaining * 1000):
            yield sock.recv(1 << 16)


def reflect_probes(bridge: str, nonce: bytes, mtu: int, ready: Callable[[], None]) -> dict[int, int]:
    """Reflect the probes with this nonce for a few seconds. Returns how many arrived, by trial. Raises OSError.

    A reflection is cut to the bridge's `mtu`, which may be smaller than the sender's.
    """
    arrived: dict[int, int] = {}
    with open_packet_socket(bridge, ETHERTYPE) as sock:
        ready()
        for frame in _read_frames(sock, time.monotonic() + TIMING.reflect):
            if len(frame) < _ETHERNET.size + _PROBE.size:
                continue
            target, source, _ = _ETHERNET.unpack_from(frame)
            frame_nonce, index, number, echo = _PROBE.unpack_from(frame, _ETHERNET.size)
            if frame_nonce == nonce and not echo:
                arrived[index] = arrived.get(index, 0) + 1
                body = _PROBE.pack(nonce, index, number, 1)
                padding = frame[_ETHERNET.size + _PROBE.size : _ETHERNET.size + mtu]
                with contextlib.suppress(OSError):
                    sock.send(_ETHERNET.pack(source, target, ETHERTYPE) + body + padding)
    return arrived


def read_bridge_mtu(bridge: str) -> int:
    """The MTU of containers, capped at what a socket sends in one piece."""
    return min(9000, read_mtu(bridge) or 1500)


class PingReflector:
    """Reflects the probes of one peer at a time, on request."""

    def __init__(self, bridge: str) -> None:
        self._bridge = bridge
        self._running: dict[str, asyncio.Task[dict[int, int]]] = {}

    async def answer_query(self, arguments: Mapping[str, Any]) -> Any:
        """Answer a peer's query. With `begin`, start to reflect; without it, return how many probes arrived."""
        nonce = str(arguments["nonce"])
        if not arguments.get("begin"):
            task = self._running.pop(nonce, None)
            return None if task is None else sorted((await task).items())
        self._running = {key: task for key, task in self._running.items() if not task.done()}
        if self._running:
            return "another ping is under way there"
        loop, listening = asyncio.get_running_loop(), asyncio.Event()

        def ready() -> None:
            loop.call_soon_threadsafe(listening.set)

        reflector = self._bridge, bytes.fromhex(nonce), read_bridge_mtu(self._bridge), ready
        task = loop.create_task(asyncio.to_thread(reflect_probes, *reflector))
        self._running[nonce] = task
        started = loop.create_task(listening.wait())
        await asyncio.wait((task, started), return_when=asyncio.FIRST_COMPLETED)
        started.cancel()
        if task.done() and task.exception() is not None:
            del self._running[nonce]
            return f"it cannot listen on its bridge: {task.exception()}"
        return ""


@dataclass(slots=True)
class Trial:
    """The probes of one size on one data path."""

    name: str
    size: int
    send: Callable[[bytes], None]  # sends one frame
    rtts: list[float] = field(default_factory=list)  # round-trip times in seconds


def send_probes(bridge: str, nonce: bytes, source: bytes, target: bytes, trials: list[Trial]) -> None:
    """Send the probes of each trial, and record the round-trip times of those that return. Raises OSError."""
    sent: dict[tuple[int, int], float] = {}
    with open_packet_socket(bridge, ETHERTYPE) as sock:

        def collect_replies(seconds: float) -> None:
            for frame in _read_frames(sock, time.monotonic() + seconds):
                received_at = time.monotonic()
                if len(frame) < _ETHERNET.size + _PROBE.size:
                    continue
                frame_nonce, index, number, echo = _PROBE.unpack_from(frame, _ETHERNET.size)
                sent_at = sent.pop((index, number), None) if frame_nonce == nonce and echo else None
                if sent_at is not None:
                    trials[index].rtts.append(received_at - sent_at)
                if len(sent) == 0:
                    return

        for number in range(COUNT):
            for index, trial in enumerate(trials):
                head = _ETHERNET.pack(target, source, ETHERTYPE) + _PROBE.pack(nonce, index, number, 0)
                sent[index, number] = time.monotonic()
                trial.send(head.ljust(max(_MIN_FRAME_BYTES, trial.size), b"\0"))
            collect_replies(TIMING.probe_gap)
        collect_replies(TIMING.probe_timeout)


def probe_address(
    bridge: str, source: bytes, address: IPv4Address | IPv6Address, mtu: int
) -> tuple[list[float], list[float]]:
    """Probe an address by ARP or neighbour discovery, first in small frames and then in frames as large as the MTU.

    Returns the round-trip times of both sizes in seconds. Raises OSError.
    """
    small: list[float] = []
    large: list[float] = []
    if isinstance(address, IPv6Address):
        (destination, request), protocol = inet6.build_dad_probe(address), _IPV6
    else:
        destination, protocol = _BROADCAST, _ARP
        request = _ARP_BODY.pack(1, 0x0800, 6, 4, 1, source, bytes(4), bytes(6), address.packed)
    with open_packet_socket(bridge, protocol) as sock:
        for number in range(2 * COUNT):
            rtts, size = (small, _MIN_FRAME_BYTES) if number < COUNT else (large, mtu + _ETHERNET.size)
            if rtts is large and not small:
                break
            sent_at = time.monotonic()
            sock.send((_ETHERNET.pack(destination, source, protocol) + request).ljust(size, b"\0"))
            for frame in _read_frames(sock, sent_at + TIMING.probe_timeout / 2):
                if _is_reply_for(frame, address):
                    rtts.append(time.monotonic() - sent_at)
                    destination = frame[6:12]
                    break
    return small, large


def _is_reply_for(frame: bytes, address: IPv4Address | IPv6Address) -> bool:
    """Whether the frame is an ARP reply or a neighbour advertisement for this address."""
    if isinstance(address, IPv6Address):
        expected = inet6.ICMPV6, inet6.ADVERTISEMENT, address.packed
        return len(frame) >= _ADVERTISEMENT.size and _ADVERTISEMENT.unpack_from(frame) == expected
    if len(frame) < _ETHERNET.size + _ARP_BODY.size:
        return False
    _, _, _, _, operation, _, sender, _, _ = _ARP_BODY.unpack_from(frame, _ETHERNET.size)
    return bool(operation == 2 and sender == address.packed)
