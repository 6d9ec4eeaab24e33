"""Measures what the view of the mesh costs: bytes and CPU time of idle routers with it and without it.

    python -m bench.view                     N = 20 and 100
    python -m bench.view --nodes 300         one size
    python -m bench.view --nodes 1000 --degree 16

Routers run on virtual time in one process (`tests/mesh/sim.py`), each with the view of a running one. Figures are of a
router that is idle for five minutes, received and sent together, headers included; the peer is the mesh without it.
"""

import argparse
import logging
import time
from typing import Any

from tests.mesh.sim import Network, Node
from weave_py.daemon.monitor.collect import MonitorSources
from weave_py.daemon.monitor.journal import Journal
from weave_py.daemon.monitor.policy import PolicyPoller
from weave_py.daemon.monitor.service import MeshMonitor

_MINUTES = 5


class _Service:
    """A simulated router as the view sees a `mesh.tcp.MeshService`."""

    def __init__(self, node: Node) -> None:
        self.router = node.router
        self.topology = node.router.topology

    def tcp_info(self, connection: object) -> bytes:
        return b""


class _Nothing:
    """The statistics of a router without data paths."""

    revision = 0

    def read_traffic(self) -> dict[Any, Any]:
        return {}

    def find_cipher(self, peer: object) -> str:
        return ""


def add_view(network: Network, node: Node) -> MeshMonitor:
    """The view of one router, on virtual time."""
    nothing: Any = _Nothing()
    service: Any = _Service(node)
    log = logging.getLogger("bench")
    source = MonitorSources(service, nothing, None, None, nothing, list, "", PolicyPoller(expected=False))
    view = MeshMonitor(source, Journal(None, log), log, lambda: 1e9 + network.clock.now(), network.clock.call_later)
    view.open_channel()

    def turn() -> None:
        view.tick()
        network.clock.call_later(view.tick_interval, turn)

    network.clock.call_later(network.rng.random(), turn)
    return view


def run(count: int, degree: int | None, *, viewed: bool) -> tuple[float, float, bool]:
    """CPU seconds a second and bytes a second of one idle router, and whether all know all."""
    network = Network(11)
    options: dict[str, object] = {"conn_limit": 0} | ({"mesh_degree": degree} if degree else {})
    nodes = [network.add(number, **options) for number in range(1, count + 1)]
    for node in nodes[1:]:
        node.connect(nodes[:1] if degree is None else [network.rng.choice(nodes[: min(node.number - 1, 64)])])
    network.clock.run(300, network.agree, check=2.0)
    views = [add_view(network, node) for node in nodes] if viewed else []
    network.clock.run(120)
    sent, begun = network.bytes, time.process_time()
    network.clock.run(60 * _MINUTES)
    took = time.process_time() - begun
    known = all(len(view.entries.others) == count - 1 for view in views)
    # What one sends another receives.
    return took / 60 / _MINUTES / count, 2 * (network.bytes - sent) / 60 / _MINUTES / count, known


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(prog="bench view", description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--nodes", type=int, action="append", help="a number of routers (repeatable)")
    parser.add_argument("--degree", type=int, help="bound the number of neighbours")
    options = parser.parse_args()
    for count in options.nodes or [20, 100]:
        bare, viewed = (run(count, options.degree, viewed=viewed) for viewed in (False, True))
        cpu, octets = viewed[0] - bare[0], viewed[1] - bare[1]
        print(f"N = {count}: all know all: {viewed[2]}")
        print(f"  CPU time    {100 * cpu:6.3f} % of a core for the view, {viewed[0] / bare[0]:.2f} x without it")
        print(f"  traffic     {octets:6.0f} bytes/s for the view, {viewed[1] / bare[1]:.2f} x without it")


if __name__ == "__main__":
    main()
