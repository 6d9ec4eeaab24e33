"""Two routers with the flow cache, dual-stack containers, a Service by DNAT, and a count of full-path packets."""

import contextlib
import itertools
import os
import re
import select
import socket
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_interface, ip_network
from typing import Any

from lab.net import inside, load_factor, run
from lab.router import RANGE, socket_in, wait_until
from linux.netlink.rtnetlink import Route
from tests.clusters import Cluster, cluster, mesh_links
from tests.e2e.fast_links import all_fast
from tests.namespaces import within
from weave_py.router.bridge.ports.attach import attach

SERVICE = {4: "10.96.0.1", 6: "fd00:96::1"}
SERVICE_PORT = 80
TIMEOUT_S = 30.0
_FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}
_BURST = 40
# Like kube-proxy, the host drops what conntrack finds invalid.
_RULES = """table inet test {
    chain services { type nat hook prerouting priority -100; }
    chain foreign { type filter hook forward priority 0; }
    chain count {
        type filter hook forward priority -10
        ct state invalid drop
        meta l4proto { tcp, udp } counter
    }
}"""


@dataclass(frozen=True)
class Container:
    """A container on host `host`, with its addresses by IP version."""

    host: int
    namespace: str
    port: str
    addresses: dict[int, str]

    def open_socket(self, kind: int, version: int = 4) -> socket.socket:
        sock = socket_in(self.namespace, kind, _FAMILIES[version])
        sock.settimeout(TIMEOUT_S * load_factor())
        return sock


@dataclass(frozen=True)
class Flow:
    """The two connected sockets of a flow."""

    client: socket.socket
    server: socket.socket

    def echo(self, times: int = 1) -> None:
        """Send a message each way, and check it."""
        message = os.urandom(999)
        for sender, receiver in ((self.client, self.server), (self.server, self.client)) * times:
            sender.send(message)
            assert receiver.recv(2000) == message


@dataclass
class Mesh:
    """Hosts 1 and 2. `sockets` closes the flows."""

    testbed: Cluster
    sockets: contextlib.ExitStack
    numbers: Iterator[int] = field(default_factory=lambda: itertools.count(1))

    def execute(self, host: int, *command: str) -> str:
        return run(*inside(self.testbed.underlay.host(host).namespace, *command))

    def report(self, host: int) -> dict[str, Any]:
        return dict(self.testbed.routers[host].report()["FlowCache"])

    def start(self, host: int, mode: str, *flags: str, **options: Any) -> None:
        socket_path = str(self.testbed.directory / f"h{host}/weaver.sock")
        flags += ("--flow-cache", mode) if mode else ()
        self.testbed.start(host, [3 - host], *flags, "--socket", socket_path, **options)

    def await_links(self, *, over_sleeve: bool = False) -> None:
        self.testbed.await_links(mesh_links(2))
        wait_until("the link uses fastdp", lambda: over_sleeve or all_fast(self.testbed), TIMEOUT_S)
        # A connection that is opened before conntrack is prepared keeps the full path.
        wait_until("the caches are set up", lambda: self._is_set_up(1) and self._is_set_up(2), TIMEOUT_S)

    def _is_set_up(self, host: int) -> bool:
        cache = self.report(host)
        return cache["Mode"] == "off" or bool(cache["Protocols"])

    def add_container(self, host: int) -> Container:
        number = next(self.numbers)
        namespace, addresses = (
            self.testbed.underlay.container(number),
            {4: f"10.47.0.{number}", 6: f"fd00:32::{number}"},
        )
        cidrs = [ip_interface(f"{addresses[4]}/12"), ip_interface(f"{addresses[6]}/64")]
        routes = [Route(ip_network(SERVICE[version]), ip_address(_find_gateway(host, version))) for version in SERVICE]
        made = within(self.testbed.underlay.host(host).namespace, lambda: attach(namespace, cidrs, routes=routes))
        return Container(host, namespace, made.host_interface, addresses)

    def connect(self, client: Container, server: Container, kind: int, version: int = 4, *, nat: bool = False) -> Flow:
        """Open a flow, with `nat` through the Service. The Service then has no endpoint, so only conntrack knows it."""
        near = self.sockets.enter_context(client.open_socket(kind, version))
        far = self.sockets.enter_context(server.open_socket(kind, version))
        far.bind((server.addresses[version], 0))
        target = far.getsockname()[:2]
        if nat:
            family, endpoint = ("ip", target[0]) if version == 4 else ("ip6", f"[{target[0]}]")
            match = f"{family} daddr {SERVICE[version]} meta l4proto {{ tcp, udp }} th dport {SERVICE_PORT}"
            self.execute(
                client.host, "nft", f"add rule inet test services {match} dnat {family} to {endpoint}:{target[1]}"
            )
            target = SERVICE[version], SERVICE_PORT
        if kind == socket.SOCK_STREAM:
            far.listen()
            near.connect(target)
            far = self.sockets.enter_context(far.accept()[0])
            far.settimeout(near.gettimeout())
        else:
            near.connect(target)
            near.send(b"")
            far.connect(far.recvfrom(1)[1])
        if nat:
            self.execute(client.host, "nft", "flush chain inet test services")
        return Flow(near, far)

    def count_full_path(self, flow: Flow, *hosts: int) -> int:
        """Return how many percent of a burst of packets pass the rules of one of these hosts, at most."""

        def read_counters() -> list[int]:
            chains = (self.execute(host, "nft", "list chain inet test count") for host in hosts)
            return [int(re.findall(r"counter packets (\d+)", chain)[0]) for chain in chains]

        before = read_counters()
        flow.echo(_BURST)
        return max(after - first for first, after in zip(before, read_counters(), strict=True)) * 100 // (2 * _BURST)

    def await_cached(self, flow: Flow) -> None:
        wait_until("the flow is cached", lambda: self.count_full_path(flow, 1, 2) < 25, TIMEOUT_S)


@contextlib.contextmanager
def repeat_in_background(step: Callable[[], None], pause: float) -> Iterator[Callable[[int], None]]:
    """Repeat a step during the block. Yield a function that waits for so many more steps, or raises their error."""
    stop, steps = threading.Event(), 0

    def repeat() -> None:
        nonlocal steps
        while not stop.wait(pause):
            step()
            steps += 1

    def await_steps(count: int) -> None:
        wanted = steps + count
        wait_until("the traffic goes on", lambda: steps >= wanted or task.done(), 2 * TIMEOUT_S)
        if task.done():
            task.result()

    with ThreadPoolExecutor(1) as thread:
        task = thread.submit(repeat)
        try:
            yield await_steps
        finally:
            stop.set()
        task.result()


@contextlib.contextmanager
def expect_each_datagram_once(*flows: Flow, may_lose: bool = False) -> Iterator[Callable[[], None]]:
    """Send numbered datagrams both ways during the block. Yield a function that waits for longer than a lease."""
    ends = [sock for flow in flows for sock in (flow.client, flow.server)]
    numbers, senders = itertools.count(), itertools.cycle(ends)
    balance: Counter[bytes] = Counter()

    def receive(timeout: float) -> None:
        while readable := select.select(ends, [], [], timeout)[0]:
            balance.update(sock.recv(99) for sock in readable)

    def exchange() -> None:
        for sock in itertools.islice(senders, min(len(ends), 10)):
            sock.send(datagram := b"%d" % next(numbers))
            balance[datagram] -= 1
        receive(0)

    with repeat_in_background(exchange, 0.004) as await_steps:
        yield lambda: await_steps(300)
    receive(0.5 * load_factor())
    lost, duplicated = (sorted(map(int, wrong)) for wrong in (-balance, +balance))
    assert not duplicated
    assert len(lost) < len(balance) / 10 if may_lose else not lost


def transfer(sender: socket.socket, receiver: socket.socket, megabytes: int) -> None:
    block, remaining = bytearray(1 << 20), megabytes << 20

    def send_all() -> None:
        zeros = bytes(1 << 20)
        for _ in range(megabytes):
            sender.sendall(zeros)

    with ThreadPoolExecutor(1) as thread:
        sent = thread.submit(send_all)
        while remaining:
            size = receiver.recv_into(block)
            assert size
            remaining -= size
        sent.result()


def _find_gateway(host: int, version: int) -> str:
    return f"10.47.1.{host}" if version == 4 else f"fd00:32::1:{host}"


@contextlib.contextmanager
def cached_mesh(mode: str = "on", *flags: str, over_sleeve: bool = False, **options: Any) -> Iterator[Mesh]:
    with cluster(ipam=RANGE, fastdp=True) as testbed, contextlib.ExitStack() as sockets:
        mesh = Mesh(testbed, sockets)
        for host in (1, 2):
            settings = ("ipv4.ip_forward", "ipv6.conf.all.forwarding", "bridge.bridge-nf-call-iptables")
            mesh.execute(host, "sysctl", "-qw", *(f"net.{name}=1" for name in settings))
            if over_sleeve:
                testbed.underlay.block_fastdp(host)
            mesh.start(host, mode, *flags, **options)
            mesh.execute(host, "ip", "addr", "add", f"{_find_gateway(host, 4)}/12", "dev", "weave")
            mesh.execute(host, "ip", "addr", "add", f"{_find_gateway(host, 6)}/64", "dev", "weave", "nodad")
            run(*inside(testbed.underlay.host(host).namespace, "nft", "-f", "-"), stdin=_RULES)
        mesh.await_links(over_sleeve=over_sleeve)
        yield mesh
