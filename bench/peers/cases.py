"""The loads of ordinary applications, each on one setup of weave_py and on Flannel vxlan."""

import socket
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from bench.peers import by_hand, programs
from bench.peers.cell import Cell
from bench.peers.docker_hosts import add_docker, start_weave_hosts
from bench.peers.estimates import estimate_median, estimate_ratio
from bench.peers.evidence import WireFormat
from bench.peers.loads import COLUMNS, Column
from bench.peers.rows import ROWS, Row, configure_weave
from bench.references import OURS
from bench.tables import Table, Value

REFERENCE = ROWS["flannel-vxlan"]
NETWORKS = ROWS | {
    "older": replace(ROWS["vxlan"], set_up=configure_weave(module="bench.peers.older_kernel")),
    "docker": Row("weave_py on Docker hosts", start_weave_hosts, WireFormat.VXLAN),
    "flannel-docker": replace(REFERENCE, set_up=partial(by_hand.wire_flannel_vxlan, add_host_rules=add_docker)),
}
_NGINX = Column("nginx", "", 2000, programs=programs.NGINX)


class Case(NamedTuple):
    """A load. The first of `networks` that the kernel can run is measured, and its ratio should not exceed `target`."""

    title: str
    column: Column
    target: float | None
    networks: tuple[str, ...] = ("older",)
    reference: str = "flannel-vxlan"

    def choose_network(self) -> str:
        return next(name for name in self.networks if not NETWORKS[name].find_problem())


CASES = {
    "nginx": Case("nginx, 1,000 connections kept alive", _NGINX, 0.75),
    "encrypted": Case("the same, encrypted", _NGINX, None, ("esp", "sleeve-cached")),
    "redis": Case("Redis, 50 connections", Column("Redis", "", 500, programs=programs.REDIS), 0.75),
    "pool": Case(
        "1,000 connections with a request a second each, and churn", Column("pool", "time_pool", 20, pool=1000), 0.75
    ),
    "busy": Case("one busy connection", COLUMNS["rr"], 0.5),
    "udp-socket": Case(
        "one UDP exchange from a new socket", Column("new sockets", "time_queries", 8, socket.SOCK_DGRAM), 1.0
    ),
    "docker": Case("one busy connection, Docker with br_netfilter", COLUMNS["rr"], 1.05, ("docker",), "flannel-docker"),
    "host-tcp": Case("the nodes' own TCP", replace(COLUMNS["rr"], between_nodes=True), 1.2),
    "host-udp": Case("the nodes' own UDP", replace(COLUMNS["udp"], between_nodes=True), 1.2),
    # This is last, since it fills conntrack's table.
    "nginx-close": Case(
        "nginx, a connection for each request", Column("nginx", "", 200, programs=programs.NGINX_CLOSING), 1.0
    ),
}


def build_table(results: Mapping[str, tuple[Cell, Cell]]) -> Table:
    """`results` has our cell and that of the reference, by the name of the case."""
    rows: list[list[Value]] = []
    notes = []
    for name, (ours, other) in results.items():
        case, (ratio, error) = CASES[name], estimate_ratio(ours.samples, other.samples)
        figures: list[Value] = [estimate_median(cell.samples).median / 1000 for cell in (ours, other)]
        figures += [ratio, 100 * error / ratio]
        if faults := ours.faults + other.faults:
            figures = ["!"] * len(figures)
            notes.append(f"! {case.title}: {'; '.join(faults)}.")
        rows.append([case.title, str(ours.wire_format), *figures, case.target])
    header = ("CPU time of a request, µs", "data path", OURS, REFERENCE.title, "ratio", "error, %", "target")
    return Table("applications", header, rows, notes)
