"""Measures two joined clusters with equal pod ranges, of which east is behind NAT (docs/clusters/tutorial.md).

    script/bench clusters                          all parts; about six minutes
    script/bench clusters --only traffic,failover  some parts
    script/bench clusters --write                  also put the part `traffic` into docs/performance.md

Parts:
  join       from the start of `kubectl weave cluster join` to the first answer, by address and by name
  traffic    throughput and latency between the clusters, inside one, and inside a third one with a password
  endpoints  how soon the other cluster's endpoints follow a pod's readiness, and a link that is cut
  failover   the outage when the active gateway is killed or deleted, or its node is powered off
  services   the cost of 1,000 exported Services with 10,000 endpoints, with stand-in API servers

It needs what `script/demo --kubernetes` needs. If a target is missed, the row is marked with "!" and the exit status
is 1.
"""

import argparse
import datetime
import os
import sys
from collections.abc import Collection, Iterator

from bench.clusters import endpoints, failover, join, traffic
from bench.clusters.targets import MISSED
from bench.machine import ROOT, describe_machine
from bench.regions import fill_regions, read_regions
from bench.tables import Table, format_table, report_tables
from lab.environment import reset_environment
from lab.kubernetes.artifacts import find_missing_prerequisite, prepare_artifacts
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.cluster_set import ClusterSet
from lab.kubernetes.programs import DEFAULT_VERSION
from lab.kubernetes.settings import Settings
from lab.kubernetes.sites import prepare_sites
from lab.net import LabError
from weave_py import __version__

_PARTS = ("join", "traffic", "endpoints", "failover", "services")
_PAGE = ROOT / "docs/performance.md"
_SETTINGS = Settings(nodes=2)


def measure_clusters(parts: Collection[str]) -> Iterator[Table]:
    """Start and join the clusters, and yield the tables of those parts that need them. Raises LabError."""
    artifacts, name = prepare_artifacts(), f"bench-{os.getpid()}"
    reset_environment()
    with ClusterSet.start(name, artifacts, _SETTINGS, ("west", "east"), behind_nat=("east",)) as cluster_set:
        try:
            west, east = prepare_sites(cluster_set.clusters)
            times = join.join_clusters(west, east)
            if "join" in parts:
                yield times
            if "traffic" in parts:
                with Cluster.start(f"{name}-encrypted", artifacts, _SETTINGS) as third:
                    # The target was set against sleeve without the flow cache, which is what gateways run.
                    (encrypted,) = prepare_sites({"third": third}, encrypted=("third",), values=("flowCache=off",))
                    yield traffic.measure_traffic(west, east, encrypted)
            if "endpoints" in parts:
                yield endpoints.measure_endpoints(cluster_set, west, east)
            if "failover" in parts:
                yield failover.measure_failovers(west, east)
        except LabError as error:
            error.add_note(cluster_set.describe_state())
            raise


def _measure_parts(parts: Collection[str]) -> Iterator[Table]:
    if set(parts) != {"services"}:
        yield from measure_clusters(parts)
    if "services" in parts:
        from bench.cluster_services import measure_services, tabulate_cost

        yield tabulate_cost(measure_services())


def _format_without_targets(table: Table) -> str:
    """Format a table for the manual, whose readers need only the results."""
    if table.header[-1] == "target":
        table = table._replace(header=table.header[:-1], rows=[row[:-1] for row in table.rows])
    return format_table(table)


def _write_page(tables: list[Table]) -> None:
    date = datetime.datetime.now(datetime.UTC).date()
    origin = f"Measured on {date} for release {__version__} with Kubernetes {DEFAULT_VERSION}"
    text = "\n\n".join([f"{origin}, on {describe_machine()}.", *map(_format_without_targets, tables)])
    page = _PAGE.read_text()
    _PAGE.write_text(fill_regions(page, read_regions(page) | {"clusters": text}))


def main() -> int:
    parser = argparse.ArgumentParser(
        "bench clusters", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--only", default=",".join(_PARTS), metavar="PARTS", help="separated by commas")
    choice.add_argument("--write", action="store_true", help="replace the figures in docs/performance.md")
    options = parser.parse_args()
    parts = options.only.split(",")
    if unknown := [part for part in parts if part not in _PARTS]:
        parser.error(f"no part {unknown[0]!r}; choose from {', '.join(_PARTS)}")
    if set(parts) != {"services"} and (missing := find_missing_prerequisite()):
        parser.error(missing)
    tables = []
    try:
        for table in _measure_parts(parts):
            print(f"measured {table.name}", file=sys.stderr, flush=True)
            tables.append(table)
    except LabError as error:
        print(*getattr(error, "__notes__", ()), f"bench clusters: {error}", sep="\n", file=sys.stderr)
        return 1
    finally:
        report_tables(*tables)
    if options.write:
        # The manual cites only the throughput.
        _write_page([tables[_PARTS.index("traffic")]])
    return int(any(str(row[-1]).endswith(MISSED) for table in tables for row in table.rows))


if __name__ == "__main__":
    sys.exit(main())
