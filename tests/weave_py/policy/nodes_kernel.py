"""Applies plans on the nodes of a site without the daemon, while traffic runs."""

import contextlib
import socket
import sys
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial

from linux.netns import run_in_namespace
from tests.weave_py.policy.site import BRIDGE, Site
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.compiler.plan import Plan
from weave_py.policy.compiler.planner import Planner
from weave_py.policy.kernel import bridge
from weave_py.policy.kernel.table import PolicyTable
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.pods import DirtyKeys

_PAUSE = 0.002


class Node:
    """The planner and the table of a node."""

    def __init__(self, made: Site, name: str, model: Model, options: Options = Options()) -> None:  # noqa: B008
        self._made, self.name = made, name
        self.planner = Planner(model, name, options)
        self.table: PolicyTable = made.on_host(name, PolicyTable)
        made.on_host(name, lambda: bridge.ensure_br_netfilter(BRIDGE))

    @property
    def plan(self) -> Plan:
        return self.planner.plan

    def start(self, dirty: DirtyKeys) -> None:
        """Write the first plan as a whole."""
        self.planner.update(dirty)
        self.rewrite()

    def rewrite(self) -> None:
        """Write the whole table again."""
        self.table.replace(self.planner.plan)

    def follow(self, dirty: DirtyKeys) -> None:
        """Apply a change."""
        change = self.planner.update(dirty)
        self.table.apply(change, self.planner.plan)

    def check(self) -> None:
        assert self.table.refused == {}
        assert self.table.audit(self.planner.plan) == []

    def close(self) -> None:
        self.table.remove()
        self.table.close()


@dataclass(slots=True)
class Traffic:
    """Results of the traffic: `echoed` rounds on lasting connections, `opened` new connections, `leaked` and `tried`
    datagrams of denied sources, and errors.
    """

    echoed: int = 0
    opened: int = 0
    tried: int = 0
    leaked: int = 0
    faults: list[str] = field(default_factory=list)


@contextlib.contextmanager
def traffic(allowed: str, denied: list[tuple[str, str]], server: tuple[str, str], port: int) -> Iterator[Traffic]:
    """Run an echo server, an allowed client and denied ones within the `with` block.

    `denied` and `server`: namespaces with their addresses; `allowed`: a namespace.
    """
    seen, over = Traffic(), threading.Event()
    listener = run_in_namespace(f"/run/netns/{server[0]}", lambda: _listen_tcp(server[1], port))
    catcher = run_in_namespace(f"/run/netns/{server[0]}", lambda: _bind_udp(server[1], port))
    jobs = [
        threading.Thread(target=_serve_echo, args=(listener, over)),
        threading.Thread(target=_count_leaks, args=(catcher, {address for _, address in denied}, seen, over)),
        threading.Thread(
            target=run_in_namespace,
            args=(f"/run/netns/{allowed}", lambda: _hold_connection(server[1], port, seen, over)),
        ),
        threading.Thread(
            target=run_in_namespace,
            args=(f"/run/netns/{allowed}", lambda: _open_connections(server[1], port, seen, over)),
        ),
    ]
    for namespace, address in denied:
        work = partial(_send_denied, address, server[1], port, seen, over)
        jobs.append(threading.Thread(target=run_in_namespace, args=(f"/run/netns/{namespace}", work)))
    for job in jobs:
        job.start()
    try:
        yield seen
    finally:
        over.set()
        for job in jobs:
            job.join()
        listener.close()
        catcher.close()


def _listen_tcp(address: str, port: int) -> socket.socket:
    sock = socket.create_server((address, port), backlog=1000)
    sock.settimeout(0.2)
    return sock


def _bind_udp(address: str, port: int) -> socket.socket:
    sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    sock.bind((address, port))
    sock.settimeout(0.2)
    return sock


def _serve_echo(listener: socket.socket, over: threading.Event) -> None:
    open_ones: list[socket.socket] = []
    listener.setblocking(False)
    while not over.is_set():
        with contextlib.suppress(BlockingIOError):
            while True:
                connection, _ = listener.accept()
                connection.setblocking(False)
                open_ones.append(connection)
        for connection in list(open_ones):
            with contextlib.suppress(BlockingIOError, ConnectionError):
                content = connection.recv(4096)
                if content:
                    connection.sendall(content)
                else:
                    connection.close()
                    open_ones.remove(connection)
        time.sleep(_PAUSE / 4)
    for connection in open_ones:
        connection.close()


def _count_leaks(catcher: socket.socket, denied: set[str], seen: Traffic, over: threading.Event) -> None:
    while not over.is_set():
        with contextlib.suppress(TimeoutError):
            _, (source, _port) = catcher.recvfrom(100)
            seen.leaked += source in denied


def _hold_connection(address: str, port: int, seen: Traffic, over: threading.Event) -> None:
    """One connection that must not break."""
    try:
        with socket.create_connection((address, port), timeout=20) as sock:
            sock.settimeout(120)
            while not over.is_set():
                sock.sendall(b"echo")
                if not sock.recv(100) and not over.is_set():
                    seen.faults.append("the held connection ended")
                    return
                seen.echoed += 1
                time.sleep(_PAUSE)
    except OSError as error:
        # The server's end closes first when all is over.
        if not over.is_set():
            seen.faults.append(f"the held connection: {error}")


def _open_connections(address: str, port: int, seen: Traffic, over: threading.Event) -> None:
    """New connections, one after another, none of which may fail or need a repeated SYN."""
    while not over.is_set():
        try:
            with socket.create_connection((address, port), timeout=20) as sock:
                seen.opened += 1
                # The last field of these, tcpi_total_retrans, counts repeated SYNs too.
                repeated = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 104)[100:]
                if any(repeated):
                    seen.faults.append(f"a new connection: {int.from_bytes(repeated, sys.byteorder)} packets repeated")
        except OSError as error:
            seen.faults.append(f"a new connection: {error}")
        time.sleep(_PAUSE)


def _send_denied(source: str, address: str, port: int, seen: Traffic, over: threading.Event) -> None:
    """Datagrams of many connections, each from another port."""
    while not over.is_set():
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.bind((source, 0))
            sock.sendto(b"denied", (address, port))
            seen.tried += 1
        time.sleep(_PAUSE)
