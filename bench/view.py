"""Measures the cost of the mesh monitor: the bytes and CPU time of idle routers with and without it.

    python -m bench.view                     N = 20 and 100
    python -m bench.view --nodes 300         one size
    python -m bench.view --nodes 1000 --degree 16

Routers run on virtual time in one process (`tests/mesh/sim.py`), each with a real mesh monitor. The figures are those
of one router that is idle for five minutes. Bytes are received and sent together, including headers.
"""

import argparse
import logging
import time
from typing import Any

from tests.mesh.sim import Network, Node
from weave_py.router.monitor.collect import MonitorSources
from weave_py.router.monitor.journal import EventJournal
from weave_py.router.monitor.policy import PolicyPoller
from weave_py.router.monitor.service import MeshMonitor

_MINUTES = 5


class _Service:
    """The part of a `mesh.tcp.MeshService` that the mesh monitor uses, for a simulated router."""

    def __init__(self, node: Node) -> None:
        self.router = node.router
        self.topology = node.router.topology

    def tcp_info(self, connection: object) -> bytes:
        return b""


class _NoDataPaths:
    """The statistics of a router without data paths."""

    revision = 0

    def read_traffic(self) -> dict[Any, Any]:
        return {}

    def find_cipher(self, peer: object) -> str:
        return ""


def add_monitor(network: Network, node: Node) -> MeshMonitor:
    """Start the mesh monitor of one router, on virtual time."""
    no_data_paths: Any = _NoDataPaths()
    service: Any = _Service(node)
    log = logging.getLogger("bench")
    source = MonitorSources(service, no_data_paths, None, None, no_data_paths, list, "", PolicyPoller(expected=False))
    monitor = MeshMonitor(
        source, EventJournal(None, log), log, lambda: 1e9 + network.clock.now(), network.clock.call_later
    )
    monitor.open_channel()

    def on_tick() -> None:
        monitor.tick()
        network.clock.call_later(monitor.tick_interval, on_tick)

    network.clock.call_later(network.rng.random(), on_tick)
    return monitor


def measure(count: int, degree: int | None, *, monitored: bool) -> tuple[float, float, bool]:
    """Return the CPU seconds and bytes a second of one idle router, and whether every monitor knows every peer."""
    network = Network(11)
    options: dict[str, object] = {"conn_limit": 0} | ({"mesh_degree": degree} if degree else {})
    nodes = [network.add(number, **options) for number in range(1, count + 1)]
    for node in nodes[1:]:
        node.connect(nodes[:1] if degree is None else [network.rng.choice(nodes[: min(node.number - 1, 64)])])
    network.clock.run(300, network.agree, check=2.0)
    monitors = [add_monitor(network, node) for node in nodes] if monitored else []
    network.clock.run(120)
    sent, started = network.bytes, time.process_time()
    network.clock.run(60 * _MINUTES)
    cpu_s = time.process_time() - started
    converged = all(len(monitor.store.others) == count - 1 for monitor in monitors)
    # Every byte counts twice, since one router sends it and another receives it.
    return cpu_s / 60 / _MINUTES / count, 2 * (network.bytes - sent) / 60 / _MINUTES / count, converged


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench view", description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--nodes", type=int, action="append", help="a number of routers (repeatable)")
    parser.add_argument("--degree", type=int, help="bound the number of neighbours")
    options = parser.parse_args()
    for count in options.nodes or [20, 100]:
        bare, monitored = (measure(count, options.degree, monitored=viewed) for viewed in (False, True))
        cpu, traffic = monitored[0] - bare[0], monitored[1] - bare[1]
        print(f"N = {count}: monitors converged: {monitored[2]}")
        print(f"  CPU time    {100 * cpu:6.3f} % of a core for the monitor, {monitored[0] / bare[0]:.2f} x without it")
        print(f"  traffic     {traffic:6.0f} bytes/s for the monitor, {monitored[1] / bare[1]:.2f} x without it")


if __name__ == "__main__":
    main()
