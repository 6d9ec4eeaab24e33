"""Sends numbered UDP datagrams between the containers and records each copy that arrives.

One thread serves sockets that were created in the containers' namespaces. It always sends a low-rate stream of small
unicast, broadcast and multicast frames. On request it also sends rounds. A round is a datagram of the full MTU for
every ordered pair in both address families, and every kind of flood from every host.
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
from collections.abc import Sequence

from lab.chaos.delivery import BROADCAST, TICK_S, Endpoint, Probe, Traffic, find_completion
from lab.router import socket_in

FULL_MTU = 1376
# Every container is a member of the first group.
GROUPS = range(4)
_PORT = 7000
_SMALL_SIZE = 100
_TICKS_PER_FLOOD, _TICKS_PER_ROUND = 4, 6
_NUMBER = struct.Struct(">Q")
_TIMESPEC = struct.Struct("ll")
_BUFFER_BYTES = 4 << 20
# Source: ip(7), ipv6(7), socket(7).
_IP_MTU_DISCOVER, _IPV6_MTU_DISCOVER, _PMTUDISC_WANT, _PMTUDISC_PROBE = 10, 23, 1, 3
_SO_SNDBUFFORCE, _SO_RCVBUFFORCE, _SO_TIMESTAMPNS, _SO_BINDTOIFINDEX = 32, 33, 35, 62


class Prober:
    """The sockets of all containers, and the record of the frames since the last `take_record`."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self._lock = threading.Lock()
        self._poll = select.epoll()
        self._sockets: dict[Endpoint, tuple[socket.socket, socket.socket]] = {}
        self._by_descriptor: dict[int, tuple[Endpoint, socket.socket]] = {}
        self._numbers = itertools.count()
        self._probes: dict[int, Probe] = {}
        self._rounds: list[list[Probe]] = []
        self._sending_rounds = False
        self._may_fragment = False
        self._watched: Sequence[tuple[Endpoint, Endpoint]] = ()
        self._broadcasters: Sequence[Endpoint] = ()
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run_ticks, name="probes", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop sending, and close all sockets."""
        self._closing.set()
        self._thread.join()
        for endpoint in list(self._sockets):
            self.remove(endpoint)
        self._poll.close()

    # --- containers ---

    def add(self, endpoint: Endpoint) -> None:
        """Start probing a container. Its namespace must have the endpoint's name."""
        pair = _open_socket(endpoint.name, socket.AF_INET), _open_socket(endpoint.name, socket.AF_INET6)
        with self._lock:
            self._sockets[endpoint] = pair
            for sock in pair:
                self._by_descriptor[sock.fileno()] = endpoint, sock
                self._poll.register(sock, select.EPOLLIN)
            endpoint.since = time.monotonic()
        self.toggle_group(endpoint, GROUPS[0])

    def remove(self, endpoint: Endpoint) -> None:
        """Stop probing a container, and release its namespace."""
        with self._lock:
            endpoint.until = time.monotonic()
            for sock in self._sockets.pop(endpoint):
                del self._by_descriptor[sock.fileno()]
                self._poll.unregister(sock)
                sock.close()

    def toggle_group(self, endpoint: Endpoint, group: int) -> None:
        """Let a container join a group in both families, or leave it if it is a member."""
        with self._lock:
            sock4, sock6 = self._sockets[endpoint]
            index = sock4.getsockopt(socket.SOL_SOCKET, _SO_BINDTOIFINDEX)
            address, address6 = _group_addresses(group)
            leave = group in endpoint.groups
            request = struct.pack("4s4xi", socket.inet_aton(address), index)
            option = socket.IP_DROP_MEMBERSHIP if leave else socket.IP_ADD_MEMBERSHIP
            sock4.setsockopt(socket.IPPROTO_IP, option, request)
            request = struct.pack("16si", socket.inet_pton(socket.AF_INET6, address6), index)
            sock6.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_LEAVE_GROUP if leave else socket.IPV6_JOIN_GROUP, request)
            endpoint.groups ^= {group}

    # --- measuring ---

    def watch(self, pairs: Sequence[tuple[Endpoint, Endpoint]], broadcasters: Sequence[Endpoint]) -> None:
        """On every tick, send a unicast frame from the first to the second endpoint of each pair, and broadcasts."""
        self._watched, self._broadcasters = pairs, broadcasters

    def begin_rounds(self, *, may_fragment: bool = False) -> None:
        """Send rounds until one is complete. `may_fragment`: senders obey the path MTU that ICMP has reported."""
        with self._lock:
            self._rounds, self._sending_rounds, self._may_fragment = [], True, may_fragment

    def end_rounds(self) -> None:
        """Stop sending rounds, even if none was complete."""
        self._sending_rounds = False

    def find_completions(self) -> dict[Traffic, float]:
        """Return when each class first completed a round since `begin_rounds`, or infinity if it has not."""
        if not self._thread.is_alive():
            raise RuntimeError("the probe thread has exited")
        with self._lock:
            return {
                traffic: min((find_completion(round_, traffic) for round_ in self._rounds), default=math.inf)
                for traffic in Traffic
            }

    def has_arrived(self, since: float, until: float) -> bool:
        """Whether all frames that were sent in this interval have arrived."""
        with self._lock:
            return not any(since <= probe.sent < until and probe.list_missing() for probe in self._probes.values())

    def take_record(self, until: float) -> list[Probe]:
        """Remove and return the probes that were sent before this time."""
        with self._lock:
            numbers = [number for number, probe in self._probes.items() if probe.sent < until]
            return [self._probes.pop(number) for number in numbers]

    # --- the thread ---

    def _run_ticks(self) -> None:
        for tick in itertools.count():
            with self._lock:
                self._send_stream(tick)
                if self._sending_rounds and (tick % _TICKS_PER_ROUND == 0 or not self._rounds):
                    self._send_round()
            # Sleeping first lets one wake-up read all frames of a tick.
            if self._closing.wait(TICK_S):
                return
            with self._lock:
                self._receive_probes()

    def _receive_probes(self) -> None:
        # The kernel's timestamps show a delay as short as the hold-down, which our ticks would hide.
        epoch = time.time() - time.monotonic()
        for descriptor, _ in self._poll.poll(0):
            endpoint, sock = self._by_descriptor[descriptor]
            with contextlib.suppress(BlockingIOError):
                while True:
                    number, [(_, _, timestamp)], _, _ = sock.recvmsg(_NUMBER.size, socket.CMSG_SPACE(_TIMESPEC.size))
                    if (probe := self._probes.get(_NUMBER.unpack(number)[0])) is not None:
                        seconds, nanoseconds = _TIMESPEC.unpack(timestamp)
                        probe.arrivals.setdefault(endpoint, []).append(seconds + nanoseconds / 1e9 - epoch)

    def _send_stream(self, tick: int) -> None:
        endpoints = list(self._sockets)
        pairs = [pair for pair in self._watched if pair[0] in self._sockets and pair[1] in self._sockets]
        if len(endpoints) > 1:
            sender, receiver = self._random.sample(endpoints, 2)
            pairs.append((sender, receiver))
        for sender, receiver in pairs:
            self._send_unicast(sender, receiver, Traffic.IPV6 if tick % 2 else Traffic.IPV4, _SMALL_SIZE)
        for sender in self._broadcasters:
            self._send_flood(sender, BROADCAST, GROUPS[0])
        if tick % _TICKS_PER_FLOOD == 0:
            for sender in self._choose_flood_senders():
                self._send_flood(sender, *self._random.choice(_FLOODS))

    def _send_round(self) -> None:
        if any(not any(probe.list_missing() for probe in round_) for round_ in self._rounds[-8:]):
            self._sending_rounds = False
            return
        mode = _PMTUDISC_WANT if self._may_fragment else _PMTUDISC_PROBE
        for sock4, sock6 in self._sockets.values():
            sock4.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, mode)
            sock6.setsockopt(socket.IPPROTO_IPV6, _IPV6_MTU_DISCOVER, mode)
        unicasts = [
            self._send_unicast(sender, receiver, traffic, FULL_MTU)
            for sender, receiver in itertools.permutations(self._sockets, 2)
            for traffic in (Traffic.IPV4, Traffic.IPV6)
        ]
        floods = [self._send_flood(sender, *flood) for sender in self._choose_flood_senders() for flood in _FLOODS]
        self._rounds.append(unicasts + floods)

    def _choose_flood_senders(self) -> list[Endpoint]:
        """Choose a random container of each host."""
        shuffled = self._random.sample(list(self._sockets), len(self._sockets))
        return list({endpoint.host: endpoint for endpoint in shuffled}.values())

    def _send_unicast(self, sender: Endpoint, receiver: Endpoint, traffic: Traffic, size: int) -> Probe:
        destination = receiver.find_address(traffic)
        return self._send_probe(Probe(traffic, sender, destination, size, (receiver,), time.monotonic()))

    def _send_flood(self, sender: Endpoint, destination: str, group: int) -> Probe:
        members = tuple(other for other in self._sockets if other is not sender and group in other.groups)
        return self._send_probe(Probe(Traffic.FLOODS, sender, destination, _SMALL_SIZE, members, time.monotonic()))

    def _send_probe(self, probe: Probe) -> Probe:
        number, is_ipv6 = next(self._numbers), ":" in probe.destination
        self._probes[number] = probe
        payload = _NUMBER.pack(number).ljust(probe.size - (48 if is_ipv6 else 28), b"\0")
        # A frame that the kernel refuses counts as lost.
        with contextlib.suppress(OSError):
            self._sockets[probe.sender][is_ipv6].sendto(payload, (probe.destination, _PORT))
        return probe


def _group_addresses(group: int) -> tuple[str, str]:
    return f"239.1.0.{group + 1}", f"ff15::1:{group + 1}"


# Destinations, and the group whose members must receive each.
_FLOODS = [(BROADCAST, GROUPS[0]), *((address, group) for group in GROUPS for address in _group_addresses(group))]
# No container leaves the first group, so none can miss these floods by leaving.
FLOODS_TO_ALL = frozenset(destination for destination, group in _FLOODS if group == GROUPS[0])


def _open_socket(namespace: str, family: int) -> socket.socket:
    sock = socket_in(namespace, socket.SOCK_DGRAM, family)
    sock.setblocking(False)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"ethwe")
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
    sock.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMPNS, 1)
    sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER_BYTES)
    # Datagrams that wait for an unreachable neighbour must not block those to the others.
    sock.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, _BUFFER_BYTES)
    if family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
    sock.bind(("", _PORT))
    return sock
