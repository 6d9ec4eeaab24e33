"""The traffic of a scenario, between real sockets in its containers, and the record of what it has shown.

A record maps a subject to a text, which must equal that of the reference, or to an interval, which must overlap it.
Methods raise OSError if the flow breaks or stalls.
"""

import contextlib
import itertools
import select
import socket
import time
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence

from lab.differential.conditions import JUDGED_FRAME
from lab.differential.kernel import find_connection
from lab.differential.packets import SO_RCVBUFFORCE, Endpoint, encode_udp, make_message, send_packets
from lab.differential.scenarios import ROUND_SIZE, Action, Scenario, Step
from lab.differential.testbed import GATEWAY, OUTSIDER, SERVICE, Container, Testbed, execute
from lab.net import load_factor
from lab.router import socket_in

Record = dict[str, str | tuple[float, float]]

LEASE_S, LONG_LEASE_S = 1.5, 30
BURST = 48
_MTU = 1376
# A datagram is delivered within the call that sends it, unless it waits in a qdisc.
_SILENCE_S = 0.4


def format_numbers(numbers: Iterable[int]) -> str:
    """Return numbers in their order, with runs abbreviated: `0-3 5 5 4`."""
    groups = itertools.groupby(enumerate(numbers), lambda pair: pair[1] - pair[0])
    runs = ([number for _, number in group] for _, group in groups)
    return " ".join(f"{run[0]}-{run[-1]}" if run[1:] else str(run[0]) for run in runs) or "none"


class Flow(ABC):
    """`magic` has the payloads with magic values. A scenario's second flow has the `number` 1."""

    protocol: int

    def __init__(self, scenario: Scenario, testbed: Testbed, magic: Sequence[bytes], number: int = 0) -> None:
        self.scenario = scenario
        self.testbed = testbed
        self.magic = magic
        self.record: Record = {}
        self.client, *self.servers = testbed.containers[scenario.slot]
        self.server = self.servers[scenario.remote]
        # Each round has other ports, so that no conntrack entry of an earlier one applies.
        offset = 2 * (scenario.seed // ROUND_SIZE % 3000) + number
        self.source: Endpoint = self.client.addresses[scenario.version], 10000 + offset
        self.port = 20000 + offset
        self.target: Endpoint = SERVICE[scenario.version] if scenario.dnat else self.endpoint[0], self.port
        # The client's address as the server sees it.
        self.translated = GATEWAY[scenario.version] if scenario.snat else self.source[0], self.source[1]
        self.sockets = contextlib.ExitStack()
        # When the last exchange began, which has refreshed the conntrack entries.
        self.refreshed = time.monotonic()

    @property
    def endpoint(self) -> Endpoint:
        return self.server.addresses[self.scenario.version], self.port

    @property
    def directions(self) -> tuple[bool, ...]:
        """The values of `by_client` for which the flow has messages."""
        return (True,) if self.scenario.one_way else (True, False)

    def format_nat_rules(self) -> str:
        """Return the commands of nft for host 1. The DNAT rule takes precedence over an earlier one."""
        scenario, rules = self.scenario, ""
        ip, server = ("ip", self.endpoint[0]) if scenario.version == 4 else ("ip6", f"[{self.endpoint[0]}]")
        match = f"{ip} saddr {self.source[0]} meta l4proto {self.protocol} th dport {self.port}"
        if scenario.dnat:
            dnat = f"{ip} daddr {self.target[0]} dnat {ip} to {server}:{self.port}"
            rules += f"insert rule inet cluster services {match} {dnat}\n"
        if scenario.snat:
            rules += f"insert rule inet cluster masquerading {match} snat {ip} to {self.translated[0]}\n"
        return rules + self.format_mark_rule()

    def format_mark_rule(self) -> str:
        rule = (
            f"meta l4proto {self.protocol} th dport {self.port} {'ip' if self.scenario.version == 4 else 'ip6'} daddr"
        )
        addresses = ", ".join(server.addresses[self.scenario.version] for server in self.servers)
        mark = self.scenario.mark
        return f"add rule inet cluster marks {rule} {{ {addresses} }} ct state new ct mark set {mark}\n" if mark else ""

    def open_socket(self, container: Container, port: int) -> socket.socket:
        is_ipv4 = self.scenario.version == 4
        kind = socket.SOCK_STREAM if self.scenario.tcp else socket.SOCK_DGRAM
        sock = socket_in(container.namespace, kind, socket.AF_INET if is_ipv4 else socket.AF_INET6)
        self.sockets.enter_context(sock)
        option = (socket.IPPROTO_IP, socket.IP_TOS) if is_ipv4 else (socket.IPPROTO_IPV6, socket.IPV6_TCLASS)
        sock.setsockopt(*option, self.scenario.traffic_class)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        sock.bind((container.addresses[self.scenario.version], port))
        return sock

    def make_messages(self, series: str, sizes: Iterable[int]) -> list[bytes]:
        return [make_message(self.scenario.seed, series, number, size) for number, size in enumerate(sizes)]

    def echo(self, times: int = 1) -> None:
        """Send a small message each way, beginning with the server's, which only conntrack can lead to the client."""
        for by_client in self.directions[::-1] * times:
            self.send_series(by_client, self.make_messages("echo", [40]))

    def change_endpoint(self) -> None:
        """Let the Service lead to the other server."""
        if self.scenario.dnat:
            self.server = self.servers[self.server is self.servers[0]]
            execute(self.testbed.hosts[1].namespace, "nft -f -", stdin=self.format_nat_rules())

    def record_conntrack(self, when: str, *, timed: bool = True) -> None:
        """Record the entries of both hosts. Without `timed`, leave out what depends on the age of the flow."""
        tuples = {
            1: (self.source, self.target),
            2: (self.translated, (self.servers[1].addresses[self.scenario.version], self.port)),
        }
        for host, (source, target) in tuples.items():
            entry = find_connection(self.testbed.hosts[host].namespace, self.protocol, source, target)
            subject = f"{when}: conntrack of host {host}"
            if entry is None:
                self.record[subject] = "no entry"
                continue
            flags = "[UNREPLIED] " * (not entry.replied) + "[ASSURED] " * (entry.assured and timed)
            reply = " to ".join(f"{address} port {port}" for address, port in entry.reply)
            self.record[subject] = f"{entry.state} {flags}mark {entry.mark:#x}, replies from {reply}".strip()
            if timed:
                age = (
                    time.monotonic() - self.refreshed + (LONG_LEASE_S if entry.state == "ESTABLISHED" else LEASE_S) + 1
                )
                self.record[f"{subject}, timeout in s"] = entry.timeout_s, round(entry.timeout_s + age)

    def record_settled(self, when: str) -> None:
        """Record the entries once no packet is under way."""
        self.record_conntrack(when)

    @abstractmethod
    def open(self) -> None: ...

    @abstractmethod
    def send_series(self, by_client: bool, messages: Sequence[bytes]) -> str:
        """Send messages in one direction, and describe what has arrived."""

    @abstractmethod
    def list_burst_sizes(self) -> list[int]: ...

    @abstractmethod
    def tick(self) -> None:
        """Send a little each way, while the conditions change and packets may be lost."""

    @abstractmethod
    def take_step(self, step: Step) -> None: ...

    def close(self) -> None:
        self.sockets.close()


class UdpFlow(Flow):
    """Its sockets are not connected, so they show whatever reaches their port."""

    protocol = socket.IPPROTO_UDP

    def open(self) -> None:
        self._near = self._listen(self.client, self.source[1])
        self._far = {server: self._listen(server, self.port) for server in self.servers}
        # The numbers of the last burst's messages that have arrived, by `by_client`.
        self.passed: dict[bool, set[int]] = {}
        self._ticks = itertools.count()
        self._received_ticks: set[bytes] = set()
        self.record["duplicates during the change"] = "none"
        for by_client in self.directions:
            self.record[f"first datagram {by_client=}"] = self.send_series(by_client, self.make_messages("first", [40]))
        self.record_conntrack("opened", timed=False)

    def _listen(self, container: Container, port: int) -> socket.socket:
        sock = self.open_socket(container, port)
        sock.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 1 << 22)
        return sock

    def list_burst_sizes(self) -> list[int]:
        judged = JUDGED_FRAME - (42 if self.scenario.version == 4 else 62)
        # Sleeve may coalesce a datagram with a shorter one that follows, which would hide its length.
        sizes = [40, judged, 300, 1300]
        return (sorted(sizes) if self.testbed.variant.over_sleeve else sizes) * (BURST // 4)

    def _send(self, by_client: bool, message: bytes) -> None:
        sock, target = (self._near, self.target) if by_client else (self._far[self.server], self.translated)
        sock.sendto(message, target)

    def send_series(self, by_client: bool, messages: Sequence[bytes]) -> str:
        begun = time.monotonic()
        # A flow that is only bridged does not refresh the entry that the outsider's forged datagram has created.
        if self.scenario.br_netfilter or self.scenario.dnat:
            self.refreshed = begun
        for message in messages:
            self._send(by_client, message)
        self.sending_s = time.monotonic() - begun
        return self._collect(messages)

    def _collect(self, messages: Sequence[bytes], *, ports: bool = True) -> str:
        """Receive until the last message or a silence, and set `arrived` to the messages' numbers, -1 for others."""
        numbers = {message: number for number, message in enumerate(messages)}
        sockets = {sock.fileno(): sock for sock in (self._near, *self._far.values())}
        poller = select.poll()
        for descriptor in sockets:
            poller.register(descriptor, select.POLLIN)
        self.arrived: list[int] = []
        ends = set()
        while ready := poller.poll(0 if len(self.arrived) >= len(messages) else 1000 * _SILENCE_S * load_factor()):
            sock = sockets[ready[0][0]]
            message, sender = sock.recvfrom(65536)
            if b":tick:" in message:
                if message in self._received_ticks:
                    self.record["duplicates during the change"] = "some"
                self._received_ticks.add(message)
            else:
                self.arrived.append(numbers.get(message, -1))
                ends.add(f" from {sender[0]}{f' port {sender[1]}' * ports} at {sock.getsockname()[0]}")
        # Sleeve has a queue for each flow, and another for fragments.
        may_reorder = self.testbed.variant.over_sleeve and (not ports or max(map(len, messages), default=0) > _MTU)
        return format_numbers(sorted(self.arrived) if may_reorder else self.arrived) + "".join(sorted(ends))

    def tick(self) -> None:
        for by_client in self.directions:
            self._send(by_client, make_message(self.scenario.seed, "tick", next(self._ticks), 40))
        self._collect(())

    def take_step(self, step: Step) -> None:
        match step.action:
            case Action.MAGIC:
                self.record[f"{step}, in the flow"] = self.send_series(step.by_client, self.magic)
                self.record[f"{step}, each in a new flow"] = self._open_flows(step.by_client)
            case Action.FRAGMENTS:
                messages = self.make_messages("large", (40, 1400, 40, 3000, 20000, 40))
                self.record[str(step)] = self.send_series(step.by_client, messages)
            case Action.OUTSIDER:
                self.record[str(step)] = self._intrude()
            case Action.IDLE:
                time.sleep(2 * LEASE_S)
            case Action.REUSE:
                self._reuse_port()
        for by_client in self.directions[::-1]:
            self.record[f"{step}: then {by_client=}"] = self.send_series(
                by_client, self.make_messages("then", [40] * 3)
            )
        self.record_conntrack(str(step))

    def _reuse_port(self) -> None:
        """The entry outlives the socket, so the flow stays with its server."""
        server = self.server
        self._near.close()
        self.change_endpoint()
        self._near, self.server = self._listen(self.client, self.source[1]), server

    def _open_flows(self, by_client: bool) -> str:
        sender, target = (self.client, self.target) if by_client else (self.server, self.source)
        address = sender.addresses[self.scenario.version]
        packets = [encode_udp((address, 40000 + number), target, payload) for number, payload in enumerate(self.magic)]
        send_packets(sender.namespace, packets, target[0])
        return self._collect(self.magic, ports=False)

    def _intrude(self) -> str:
        """Let host 1 route datagrams to a container of host 2: from the outsider's address, and from the client's."""
        target = self.servers[1].addresses[self.scenario.version], self.port
        sources = (OUTSIDER[self.scenario.version], 9), (self.source[0], 9), self.source
        messages = self.make_messages("outsider", [40] * len(sources))
        packets = [encode_udp(source, target, message) for source, message in zip(sources, messages, strict=True)]
        self.refreshed = time.monotonic()
        # Conntrack would take a forged packet of a flow on one host for the first of a new one.
        send_packets(self.testbed.outsider, packets if self.scenario.remote else packets[:2], target[0])
        return self._collect(messages)
