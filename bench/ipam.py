"""Measures address allocations a second: of the IPAM service alone, and of weave_py and Weave Net 2.8 over HTTP.

    python -m bench.ipam                     1 and 8 clients, 5 seconds each
    python -m bench.ipam --directory /var    on another disk

Every allocation is durable before the response, so the disk's synchronous writes count too; their rate is shown. The
routers run in network namespaces, which needs root. Without WEAVE_NET_ROUTER, a recorded rate stands in for Weave Net.
"""

import argparse
import asyncio
import logging
import os
import re
import socket
import tempfile
import threading
import time
from collections.abc import Iterable
from pathlib import Path
from random import Random

from lab.net import Underlay, require_root
from lab.router import RANGE, Router, socket_in, wait_until
from mesh.base.names import PeerName
from weave_py.shared.ipam.interfaces import BootstrapMode
from weave_py.shared.ipam.ranges import Subnet
from weave_py.shared.ipam.service import Ipam
from weave_py.shared.store.ipam import IpamJournal
from weave_py.shared.store.store import Store

_WEAVE_NET_RATE = 108.0
_CLIENTS = (1, 8)
# The end of a response. Neither router adds a newline.
_ADDRESS = re.compile(rb"\r\n\r\n[0-9.]+/12$")


class SinglePeerMesh:
    """A mesh of one peer. Its gossip channel discards every message."""

    def knows(self, name: PeerName) -> bool:
        return False

    def nickname(self, name: PeerName) -> str:
        return ""

    def names(self) -> Iterable[PeerName]:
        return ()

    def target_count(self) -> int:
        return 0

    def unicast(self, destination: PeerName, message: bytes) -> None:
        pass

    def broadcast(self, message: bytes) -> None:
        pass

    def send_to_neighbours(self, message: bytes) -> None:
        pass


def measure_synced_writes(directory: Path, seconds: float) -> float:
    """Return the number of small appends a second that the disk completes with fdatasync."""
    done, started = 0, time.monotonic()
    with (directory / "probe").open("ab", buffering=0) as file:
        while time.monotonic() - started < seconds:
            file.write(bytes(4096))
            os.fdatasync(file.fileno())
            done += 1
    return done / (time.monotonic() - started)


async def measure_service(directory: Path, clients: int, seconds: float) -> float:
    """Return the allocations a second of the service with its real journal."""
    store = Store(str(directory / f"service-{clients}"))
    mesh = SinglePeerMesh()
    ipam = Ipam(
        PeerName(1),
        "bench",
        Subnet.parse(RANGE),
        init=BootstrapMode(quorum=1),
        uid=1,
        mesh=mesh,
        journal=IpamJournal(store),
        rng=Random(1),
        log=logging.getLogger("bench"),
    )
    await ipam.start(mesh)
    await ipam.wait_for_ring()
    counts = [0] * clients
    end = time.monotonic() + seconds

    async def run_client(number: int) -> None:
        while time.monotonic() < end:
            await ipam.allocate(f"c{number}-{counts[number]}")
            counts[number] += 1

    started = time.monotonic()
    await asyncio.gather(*map(run_client, range(clients)))
    rate = sum(counts) / (time.monotonic() - started)
    await ipam.stop()
    store.close()
    return rate


def measure_router(directory: Path, foreign: str | None, seconds: float) -> list[float]:
    """Return the allocations a second of a whole router over HTTP, for each number of clients."""
    underlay = Underlay(f"wi{os.getpid()}")
    router = Router(underlay.host(1), directory / ("real" if foreign else "ours"), foreign=foreign, ipam=RANGE)
    try:
        router.start([])
        wait_until("the router answers", router.is_responding, 60)
        router.await_ring()
        return [measure_clients(clients, seconds, underlay.host(1).namespace) for clients in _CLIENTS]
    finally:
        router.stop(kill=True)
        underlay.remove()


def measure_clients(clients: int, seconds: float, namespace: str) -> float:
    """Return the allocations a second of `clients` threads, each with its own lightweight keep-alive connection."""
    counts = [0] * clients
    connections = [connect_to_api(namespace) for _ in range(clients)]
    started = time.monotonic()

    def run_client(number: int) -> None:
        connection = connections[number]
        while time.monotonic() - started < seconds:
            path = f"/ip/c{clients}-{number}-{counts[number]}"
            connection.sendall(f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n".encode())
            response = connection.recv(4096)
            while not _ADDRESS.search(response):
                more = connection.recv(4096)
                assert more and response.startswith(b"HTTP/1.1 200 "), response.decode()
                response += more
            counts[number] += 1

    threads = [threading.Thread(target=run_client, args=(number,)) for number in range(clients)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    for connection in connections:
        connection.close()
    return sum(counts) / (time.monotonic() - started)


def connect_to_api(namespace: str) -> socket.socket:
    """Open a keep-alive connection to the HTTP API of the router in a namespace."""
    connection = socket_in(namespace)
    connection.settimeout(60)
    connection.connect(("127.0.0.1", 6784))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench ipam", description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--seconds", type=float, default=5.0, help="how long each figure is measured")
    parser.add_argument("--directory", default=None, help="directory for the state, on the disk to be measured")
    options = parser.parse_args()
    require_root()
    weave_net = os.environ.get("WEAVE_NET_ROUTER")
    with tempfile.TemporaryDirectory(prefix="weave-bench-", dir=options.directory) as name:
        directory = Path(name)
        print(f"synchronous writes of the disk: {measure_synced_writes(directory, 1.0):.0f}/s")
        service = [asyncio.run(measure_service(directory, clients, options.seconds)) for clients in _CLIENTS]
        ours = measure_router(directory, None, options.seconds)
        recorded = [_WEAVE_NET_RATE] * len(_CLIENTS)
        theirs = measure_router(directory, weave_net, options.seconds) if weave_net else recorded
    print(f"allocations/s  {'service':>10} {'ours, HTTP':>12} {'2.8, HTTP':>12} {'ours/2.8':>10}")
    if not weave_net:
        print(f"  WEAVE_NET_ROUTER is not set: {_WEAVE_NET_RATE:.0f}/s was measured for Weave Net 2.8 on another disk")
    for row in zip(_CLIENTS, service, ours, theirs, strict=True):
        clients, alone, whole, reference = row
        print(f"  {clients} clients    {alone:10.0f} {whole:12.0f} {reference:12.0f} {whole / reference:10.1f}")


if __name__ == "__main__":
    main()
