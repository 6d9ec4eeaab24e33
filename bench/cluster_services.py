"""Measures what exported Services cost two gateways, for `script/bench clusters`.

The gateways and routers are real. The API servers are the tests' stand-ins, and share one CPU in this process, so they
set the time to converge. Requests, bytes, CPU time and memory are those of the gateways.
"""

import os
import re
import statistics
import time
from collections.abc import Callable
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path
from typing import NamedTuple

from bench.tables import Table
from lab.router import wait_until
from tests.clusterset import GatewayPod, KubeCluster, create_cluster_set
from tests.kube_nodes import PORT
from tests.weave_py.kubernetes.clusters.services.documents import export_service, put_slice

_SERVICES_IN_NAMESPACE = 50
_CHANGES = 20
_TIMEOUT_S = 300.0
_FIRST_ADDRESS = IPv4Address("10.40.0.0")
# The clock ID of a process's CPU time is its inverted PID, shifted, with this type. Source: clock_getcpuclockid(3).
_CPU_CLOCK = 2


class Usage(NamedTuple):
    """What one step cost. Pairs are for the exporting and the importing cluster."""

    seconds: float
    writes: tuple[float, float]
    gossip_bytes: float
    cpu_seconds: tuple[float, float]
    resident_bytes: tuple[int, int]


class ServicesCost(NamedTuple):
    services: int
    endpoints: int
    steps: dict[str, Usage]


def measure_services(services: int = 1000, endpoints: int = 10_000) -> ServicesCost:
    """Export Services from one cluster to another, change endpoints, and cut the link. Raises LabError."""
    size = endpoints // services
    keys = [(f"service-{number}", f"team-{number // _SERVICES_IN_NAMESPACE}") for number in range(services)]
    addresses = [[str(_FIRST_ADDRESS + number * size + host) for host in range(size)] for number in range(services)]
    with create_cluster_set() as clusters:
        west, east = clusters.add("west"), clusters.add("east")
        for namespace in {namespace for _, namespace in keys}:
            east.api.objects.put("namespaces", {"metadata": {"name": namespace}})
        west.invite()
        east.join(west)
        clusters.await_connected()

        def export_all() -> None:
            versions = [cluster.api.objects.version for cluster in (west, east)]
            for key, own in zip(keys, addresses, strict=True):
                export_service(west.api.objects, own, *key)
            # A ServiceImport is created, and then gets its status.
            for cluster, version in zip((west, east), versions, strict=True):
                _await_changes(cluster, "serviceimports", version, 2 * services)

        def change_endpoint(number: int) -> None:
            version = east.api.objects.version
            put_slice(west.api.objects, addresses[number][1:], *keys[number])
            _await_changes(east, "endpointslices", version, 1)

        def change_link(change: Callable[[], None]) -> None:
            version = east.api.objects.version
            change()
            _await_changes(east, "endpointslices", version, services)

        def cut_link() -> None:
            clusters.network.drop(west.nodes[0].host, east.nodes[0].host)

        steps = {"no exports, idle for 5 s": _measure_step(west, east, lambda: time.sleep(5))}
        steps["export all"] = _measure_step(west, east, export_all)
        steps["idle for 5 s"] = _measure_step(west, east, lambda: time.sleep(5))
        changes = [
            _measure_step(west, east, partial(change_endpoint, number)) for number in range(min(_CHANGES, services))
        ]
        steps["one endpoint becomes unready (median)"] = _compute_median(changes)
        steps["cut the link, until all are withdrawn"] = _measure_step(west, east, lambda: change_link(cut_link))
        steps["heal it, until all are back"] = _measure_step(west, east, lambda: change_link(clusters.network.heal))
    return ServicesCost(services, services * size, steps)


def tabulate_cost(cost: ServicesCost) -> Table:
    header = [
        f"{cost.services:,} Services, {cost.endpoints:,} endpoints",
        *("seconds", "kB gossiped"),
        *(f"{column}, {side}" for column in ("API writes", "CPU ms", "RSS MB") for side in ("exporter", "importer")),
    ]
    rows: list[list[str | float]] = [
        [
            step,
            *(usage.seconds, usage.gossip_bytes / 1e3, *map(round, usage.writes)),
            *(1e3 * seconds for seconds in usage.cpu_seconds),
            *(size / 1e6 for size in usage.resident_bytes),
        ]
        for step, usage in cost.steps.items()
    ]
    note = "The exporting cluster imports its own Services, too. Stand-in API servers on one CPU limit the speed."
    return Table("services", header, rows, [note])


def _measure_step(west: KubeCluster, east: KubeCluster, step: Callable[[], None]) -> Usage:
    gateways = west.active, east.active
    received = _read_received_bytes(east.active)
    west.api.requests.clear()
    east.api.requests.clear()
    cpu, started = [_read_cpu_seconds(gateway) for gateway in gateways], time.monotonic()
    step()
    seconds = time.monotonic() - started
    used = _read_cpu_seconds(gateways[0]) - cpu[0], _read_cpu_seconds(gateways[1]) - cpu[1]
    # The counter belongs to a connection, so it may have begun again.
    total = _read_received_bytes(east.active)
    resident = _read_resident_bytes(gateways[0]), _read_resident_bytes(gateways[1])
    gossip = total - received if total >= received else total
    return Usage(seconds, (_count_writes(west), _count_writes(east)), gossip, used, resident)


def _compute_median(samples: list[Usage]) -> Usage:
    def compute_pair(pairs: list[tuple[float, float]]) -> tuple[float, float]:
        return statistics.median(pair[0] for pair in pairs), statistics.median(pair[1] for pair in pairs)

    return Usage(
        statistics.median(sample.seconds for sample in samples),
        compute_pair([sample.writes for sample in samples]),
        statistics.median(sample.gossip_bytes for sample in samples),
        compute_pair([sample.cpu_seconds for sample in samples]),
        samples[-1].resident_bytes,
    )


def _await_changes(cluster: KubeCluster, plural: str, version: int, count: int) -> None:
    objects = cluster.api.objects
    resource = objects.resource(plural)
    what = f"{count} changes of {plural} in {cluster.name}"
    wait_until(what, lambda: len(objects.since(resource, version)[0]) >= count, _TIMEOUT_S, 0.005)


def _count_writes(cluster: KubeCluster) -> int:
    """The Lease and the gateway's status are in kube-system, and do not count."""
    return sum(request.method != "GET" and request.namespace.startswith("team-") for request in cluster.api.requests)


def _read_received_bytes(gateway: GatewayPod) -> int:
    """The bytes of the mesh's TCP connections, which carry all gossip."""
    sockets = gateway.run("ss", "--tcp", "--numeric", "--info", f"not dport = :{PORT}")
    return sum(map(int, re.findall(r"bytes_received:(\d+)", sockets)))


def _read_cpu_seconds(gateway: GatewayPod) -> float:
    return time.clock_gettime(~gateway.process.pid << 3 | _CPU_CLOCK)


def _read_resident_bytes(gateway: GatewayPod) -> int:
    return int(Path(f"/proc/{gateway.process.pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
