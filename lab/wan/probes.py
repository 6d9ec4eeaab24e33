"""Observes an overlay from outside: which sites its packets cross, and for how long they are lost.

Echo requests are sent from this process, so that a probe costs no program start. Source: RFC 792.
"""

import contextlib
import itertools
import select
import socket
import struct
import threading
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Self

from lab.net import load_factor
from lab.router import socket_in

_ECHO = struct.Struct("!BBHHH")
_ECHO_REPLY, _ECHO_REQUEST = 0, 8
_ETH_P_ALL, _ETH_P_IP = 3, 0x0800
_SO_RCVBUFFORCE = 33
_PROTOCOLS = {socket.IPPROTO_TCP: "tcp", socket.IPPROTO_UDP: "udp", socket.IPPROTO_ESP: "esp"}
# Traced packets are recognised by their size, since they may be encrypted.
_TRACE_BYTES, _MAX_OVERHEAD = 900, 200
_TRACE_COUNT, _TRACE_INTERVAL_S, _TRACE_TIMEOUT_S = 6, 0.01, 0.7
_PING_INTERVAL_S = 0.05
_identifiers = itertools.count(1)


class _EchoSocket:
    """Sends echo requests from a namespace, and records the send time and round-trip time of each, in seconds."""

    def __init__(self, namespace: str, address: str) -> None:
        self._socket = socket_in(namespace, socket.SOCK_RAW, protocol=socket.IPPROTO_ICMP)
        self._socket.setblocking(False)
        # Every raw socket gets a copy of all ICMP packets of its namespace.
        self._socket.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 1 << 20)
        self._poll = select.poll()
        self._poll.register(self._socket, select.POLLIN)
        self._address = address
        self._identifier = next(_identifiers) & 0xFFFF
        self.sent: list[float] = []
        self.round_trips: dict[int, float] = {}

    def close(self) -> None:
        self._socket.close()

    def send_request(self, size: int) -> None:
        sequence = len(self.sent)
        # The payload is zeros, so only the header counts for the checksum.
        checksum = -((_ECHO_REQUEST << 8) + self._identifier + sequence) % 0xFFFF
        self.sent.append(time.monotonic())
        with contextlib.suppress(OSError):
            header = _ECHO.pack(_ECHO_REQUEST, 0, checksum, self._identifier, sequence)
            self._socket.sendto(header + bytes(size), (self._address, 0))

    def receive_replies(self, seconds: float, *, until_complete: bool = False) -> None:
        deadline = time.monotonic() + seconds
        while not (until_complete and len(self.round_trips) == len(self.sent)):
            if not self._poll.poll(1000 * max(0.0, deadline - time.monotonic())):
                return
            kind, _, _, identifier, sequence = _ECHO.unpack_from(self._socket.recv(2048), 20)
            if (kind, identifier) == (_ECHO_REPLY, self._identifier) and sequence < len(self.sent):
                self.round_trips.setdefault(sequence, time.monotonic() - self.sent[sequence])


@dataclass(frozen=True, slots=True)
class Trace:
    """How echo requests and their replies travelled.

    `way` is "direct", "via SITE" or "none"; if the replies took another way, it reads "direct, back via SITE".
    `protocols` are those that carried them between sites. `round_trip` is the shortest one, in seconds.
    """

    way: str
    protocols: frozenset[str] = frozenset()
    round_trip: float | None = None


class Flow(NamedTuple):
    """Pings from a namespace to an overlay address, with the public addresses of the sending and the receiving site."""

    namespace: str
    address: str
    source: str
    target: str


def trace_flows(flows: Sequence[Flow], core: str, sites: Mapping[str, str]) -> list[Trace]:
    """Send the flows at once, and watch the packets that leave the namespace `core`. `sites` names public addresses.

    With several flows, it is known which are direct, but not which relay each of the others takes.
    """
    with contextlib.ExitStack() as stack:
        echoes = [stack.enter_context(contextlib.closing(_EchoSocket(*flow[:2]))) for flow in flows]
        capture = stack.enter_context(socket_in(core, socket.SOCK_DGRAM, socket.AF_PACKET, socket.htons(_ETH_P_ALL)))
        capture.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 8 << 20)
        for _ in range(_TRACE_COUNT):
            for echo in echoes:
                echo.send_request(_TRACE_BYTES)
                echo.receive_replies(_TRACE_INTERVAL_S / len(echoes))
        deadline = time.monotonic() + _TRACE_TIMEOUT_S * load_factor()
        for echo in echoes:
            echo.receive_replies(deadline - time.monotonic(), until_complete=True)
        counts = Counter(_read_traced_packets(capture))
    hops = {(source, target): name for (source, target, name), count in counts.items() if count > _TRACE_COUNT / 2}
    traces = []
    for flow, echo in zip(flows, echoes, strict=True):
        there = _describe_way(hops, sites, flow.source, flow.target)
        back = _describe_way(hops, sites, flow.target, flow.source)
        if len(echo.round_trips) <= _TRACE_COUNT / 2 or "none" in (there, back):
            traces.append(Trace("none"))
        else:
            way = there if there == back else f"{there}, back {back}"
            traces.append(Trace(way, frozenset(hops.values()), min(echo.round_trips.values())))
    return traces


def _read_traced_packets(capture: socket.socket) -> Iterator[tuple[str, str, str]]:
    """Yield source, destination and protocol for each traced packet that was delivered to a site."""
    capture.setblocking(False)
    with contextlib.suppress(BlockingIOError):
        while True:
            packet, (device, ethertype, direction, *_) = capture.recvfrom(65535)
            if (ethertype, direction) != (_ETH_P_IP, socket.PACKET_OUTGOING) or not device.startswith("site"):
                continue
            protocol = _PROTOCOLS.get(packet[9], str(packet[9]))
            if _TRACE_BYTES < len(packet) < _TRACE_BYTES + _MAX_OVERHEAD:
                yield socket.inet_ntoa(packet[12:16]), socket.inet_ntoa(packet[16:20]), protocol


def _describe_way(hops: Mapping[tuple[str, str], str], sites: Mapping[str, str], source: str, target: str) -> str:
    if (source, target) in hops or (source == target and not hops):
        return "direct"
    first = {to for sender, to in hops if sender == source}
    last = {sender for sender, to in hops if to == target}
    # The replies may cross a site that the requests do not.
    relays = (first & last) or (first | last if first and last else set())
    return f"via {'+'.join(sorted(sites[relay] for relay in relays))}" if relays else "none"


class Pinger:
    """Pings an address twenty times a second within the `with` block, for at most 50 minutes."""

    def __init__(self, namespace: str, address: str) -> None:
        self._echo = _EchoSocket(namespace, address)
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._ping, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._stopped.set()
        self._thread.join()
        self._echo.close()

    def _ping(self) -> None:
        while not self._stopped.is_set() and len(self._echo.sent) < 60_000:
            self._echo.send_request(56)
            self._echo.receive_replies(_PING_INTERVAL_S)

    def count_replies(self, since: float = 0.0) -> int:
        """Count the answered requests among those sent after a time of the monotonic clock."""
        return sum(self._echo.sent[sequence] > since for sequence in self._echo.round_trips.copy())

    def measure_outage(self, since: float = 0.0) -> float:
        """Return the longest time between two answered requests around lost ones, of those that end after `since`."""
        sent, answered = self._echo.sent, sorted(self._echo.round_trips.copy())
        gaps = [sent[b] - sent[a] for a, b in itertools.pairwise(answered) if b > a + 1 and sent[b] > since]
        return max(gaps, default=0.0)
