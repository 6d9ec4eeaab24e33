"""Keeps a TCP connection and a UDP flow between the lasting containers of each pair of hosts, and checks their content.

The pairs take turns in using IPv4 and IPv6, directly and through a Service. Both ends send on each tick. A flow lives
until its host reboots, so it meets every fault with old entries in conntrack and in the flow cache.
"""

import contextlib
import itertools
import math
import random
import select
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from lab.chaos.delivery import DATAGRAM_INTERVAL_S, Endpoint, Probe, Traffic
from lab.router import socket_in

# Returns the address of the server's Service for a client, if it has one.
FindService = Callable[[Endpoint, Endpoint, Traffic], str | None]
# The address family, and whether the flow uses a Service.
_WAYS = ((Traffic.IPV4, True), (Traffic.IPV6, False), (Traffic.IPV6, True), (Traffic.IPV4, False))
# Datagrams fit every path MTU, so none is lost to its discovery. A TCP message fills more than two segments.
_DATAGRAM_BYTES, _MESSAGE_BYTES = (60, 1200), 3000
# Some messages are sent as many small segments, since the flow cache takes back only a busy connection.
_BURST_SHARE, _BURST_SEGMENTS = 0.05, 30
_NUMBER = struct.Struct(">Q")
_CONNECT_TIMEOUT_S = 10.0
# Source: include/uapi/linux/tcp.h, from Linux 6.15.
_TCP_RTO_MAX_MS = 44


@dataclass(frozen=True, slots=True)
class _Ends:
    """The ends of a flow. The client sends to `address`, which is the server's or its Service's."""

    kind: socket.SocketKind
    family: Traffic
    client: Endpoint
    server: Endpoint
    address: str

    def open_socket(self, endpoint: Endpoint) -> socket.socket:
        sock = socket_in(endpoint.name, self.kind, socket.AF_INET6 if self.family is Traffic.IPV6 else socket.AF_INET)
        sock.bind((endpoint.find_address(self.family), 0))
        return sock

    def __str__(self) -> str:
        protocol = "TCP" if self.kind == socket.SOCK_STREAM else "UDP"
        return f"{protocol} from {self.client} to {self.server} at {self.address}"


class BrokenFlowError(Exception):
    """A flow has delivered something that was not sent, or has ended."""


class Stream:
    """One direction of a TCP connection. `delivered` is when the last message that has arrived was sent."""

    def __init__(self, sender: socket.socket, receiver: socket.socket) -> None:
        self._sender = sender
        self.receiver = receiver
        self._expected = self._unsent = b""
        self._segment_bytes = _MESSAGE_BYTES
        self._sent = self.delivered = -math.inf

    def send(self, rng: random.Random) -> None:
        """Send a message if the previous one has arrived. Raises OSError."""
        if not self._expected:
            self._expected = self._unsent = rng.randbytes(_MESSAGE_BYTES)
            self._sent = time.monotonic()
            self._segment_bytes = _MESSAGE_BYTES // _BURST_SEGMENTS if rng.random() < _BURST_SHARE else _MESSAGE_BYTES
        # Messages that have arrived still fill the send buffer while their acknowledgements are lost.
        with contextlib.suppress(BlockingIOError):
            while self._unsent:
                self._unsent = self._unsent[self._sender.send(self._unsent[: self._segment_bytes]) :]

    def receive(self) -> None:
        """Read what has arrived. Raises BrokenFlowError or OSError."""
        received = self.receiver.recv(2 * _MESSAGE_BYTES)
        if not received or not self._expected.startswith(received):
            raise BrokenFlowError("bytes arrived that were not sent" if received else "the connection was closed")
        self._expected = self._expected[len(received) :]
        if not self._expected:
            self.delivered = self._sent


class Datagrams:
    """One direction of a UDP flow, whose datagrams go to `target` and must come from `source`.

    `probes` is their record. Replies wait for the first of their `requests`, which creates the conntrack entry.
    """

    def __init__(
        self,
        sockets: tuple[socket.socket, socket.socket],
        endpoints: tuple[Endpoint, Endpoint],
        source: tuple[str, int],
        target: tuple[str, int],
        requests: Datagrams | None = None,
    ) -> None:
        self._sender, self.receiver = sockets
        self._from, self._to = endpoints
        self._source, self._target = source, target
        self._requests = requests
        self._numbers = itertools.count()
        self.probes: dict[int, tuple[Probe, bytes]] = {}
        self.delivered = -math.inf

    def send(self, rng: random.Random) -> None:
        if self._requests is not None and self._requests.delivered == -math.inf:
            return
        number, address = next(self._numbers), self._target[0]
        payload = _NUMBER.pack(number) + rng.randbytes(rng.choice(_DATAGRAM_BYTES))
        traffic = Traffic.IPV6 if ":" in address else Traffic.IPV4
        probe = Probe(traffic, self._from, address, len(payload), (self._to,), time.monotonic(), in_flow=True)
        self.probes[number] = probe, payload
        # A datagram that the kernel refuses counts as lost.
        with contextlib.suppress(OSError):
            self._sender.sendto(payload, self._target)

    def receive(self) -> None:
        """Read a datagram. Raises BrokenFlowError or OSError."""
        payload, source = self.receiver.recvfrom(2 * max(_DATAGRAM_BYTES))
        if source[:2] != self._source:
            raise BrokenFlowError(f"a datagram came from {source[:2]}, not from {self._source}")
        number = int.from_bytes(payload[: _NUMBER.size])
        probe, sent = self.probes.get(number, (None, b""))
        if probe is None or payload != sent:
            raise BrokenFlowError(f"datagram {number} was not sent like this, or in an earlier step")
        probe.arrivals.setdefault(self._to, []).append(time.monotonic())
        self.delivered = max(self.delivered, probe.sent)


class Flows:
    """All flows, and the thread that serves them. A flow that breaks is closed, and `take_failures` says why."""

    def __init__(self, seed: int, find_service: FindService) -> None:
        self._random = random.Random(seed)
        self._find_service = find_service
        self._lock = threading.Lock()
        self._poll = select.epoll()
        self._flows: dict[_Ends, Sequence[Stream | Datagrams]] = {}
        self._failures: list[str] = []
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run_ticks, name="flows", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop sending, and close all sockets."""
        self._closing.set()
        self._thread.join()
        for ends in list(self._flows):
            self._close_flow(ends)
        self._poll.close()

    def connect(self, endpoints: Sequence[Endpoint]) -> Iterator[str]:
        """Open the missing flows between these containers. Yields a line for each that cannot be opened."""
        for ends in self._list_ends(endpoints):
            if ends in self._flows:
                continue
            try:
                directions = _open_stream(ends) if ends.kind == socket.SOCK_STREAM else _open_datagrams(ends)
            except OSError as error:
                yield f"{ends} cannot be opened: {error}"
                continue
            with self._lock:
                self._flows[ends] = directions
                for direction in directions:
                    direction.receiver.setblocking(False)
                    self._poll.register(direction.receiver, select.EPOLLIN)

    def remove(self, endpoint: Endpoint) -> None:
        """Close the flows of a container, which releases its namespace."""
        with self._lock:
            for ends in [ends for ends in self._flows if endpoint in (ends.client, ends.server)]:
                self._close_flow(ends)

    def list_stalled(self, since: float, *, close: bool = False) -> list[str]:
        """Name the flows in which an end has received nothing that was sent after this time."""
        if not self._thread.is_alive():
            raise RuntimeError("the thread of the flows has exited")
        with self._lock:
            stalled = [ends for ends, flow in self._flows.items() if any(each.delivered < since for each in flow)]
            for ends in stalled if close else ():
                self._close_flow(ends)
        return [f"{ends} stalls" for ends in stalled]

    def take_failures(self) -> list[str]:
        """Return a line for each flow that has broken since the last call."""
        with self._lock:
            failures, self._failures = self._failures, []
        return failures

    def take_record(self, until: float) -> list[Probe]:
        """Remove and return the datagrams that were sent before this time."""
        record = []
        with self._lock:
            for flow in itertools.chain.from_iterable(self._flows.values()):
                if isinstance(flow, Datagrams):
                    numbers = [number for number, (probe, _) in flow.probes.items() if probe.sent < until]
                    record += [flow.probes.pop(number)[0] for number in numbers]
        return record

    def _list_ends(self, endpoints: Sequence[Endpoint]) -> Iterator[_Ends]:
        for index, pair in enumerate(itertools.combinations(endpoints, 2)):
            # A pair's two flows differ in their way and in their client.
            for turn, kind in enumerate((socket.SOCK_STREAM, socket.SOCK_DGRAM)):
                client, server = pair[turn], pair[1 - turn]
                family, is_translated = _WAYS[(index + turn) % len(_WAYS)]
                service = self._find_service(client, server, family) if is_translated else None
                yield _Ends(kind, family, client, server, service or server.find_address(family))

    def _close_flow(self, ends: _Ends) -> None:
        for direction in self._flows.pop(ends):
            self._poll.unregister(direction.receiver)
            direction.receiver.close()

    def _run_ticks(self) -> None:
        while not self._closing.wait(DATAGRAM_INTERVAL_S):
            with self._lock:
                readable = {descriptor for descriptor, _ in self._poll.poll(0)}
                for ends, directions in list(self._flows.items()):
                    try:
                        for direction in directions:
                            with contextlib.suppress(BlockingIOError):
                                while direction.receiver.fileno() in readable:
                                    direction.receive()
                            direction.send(self._random)
                    except (BrokenFlowError, OSError) as error:
                        self._failures.append(f"{ends}: {error}")
                        self._close_flow(ends)


def _open_datagrams(ends: _Ends) -> tuple[Datagrams, Datagrams]:
    # The sockets are not connected, so ICMP errors during a fault do not reach them.
    client, server = ends.open_socket(ends.client), ends.open_socket(ends.server)
    source, target = client.getsockname()[:2], (ends.address, server.getsockname()[1])
    requests = Datagrams((client, server), (ends.client, ends.server), source, target)
    return requests, Datagrams((server, client), (ends.server, ends.client), target, source, requests)


def _open_stream(ends: _Ends) -> tuple[Stream, Stream]:
    with contextlib.ExitStack() as on_failure, ends.open_socket(ends.server) as listener:
        client = on_failure.enter_context(ends.open_socket(ends.client))
        for sock in (listener, client):
            sock.settimeout(_CONNECT_TIMEOUT_S)
            # BBR, the default of some machines, takes random loss for a policer, and then sends a few kbit/s.
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
        listener.listen()
        client.connect((ends.address, listener.getsockname()[1]))
        server = listener.accept()[0]
        on_failure.pop_all()
    for sock in (client, server):
        # A socket that lingers would keep the namespace of its ended container.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # With less backoff, steps end sooner. The connection must still outlast every fault.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 900_000)
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, _TCP_RTO_MAX_MS, 1000)
    return Stream(client, server), Stream(server, client)
