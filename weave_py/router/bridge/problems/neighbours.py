"""Checks the sizes of the kernel's ARP and ND tables, which the router leaves alone if the operator has set them.

The number of peers alone proves nothing, since those behind a gateway need no entry. Source: arp(7), lnstat(8).
"""

from collections.abc import Iterator
from pathlib import Path

from linux import sysctl
from weave_py.router.bridge.neighbour_tables import ENLARGED_SIZE
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.finding import Finding, Severity, pluralize
from weave_py.shared.runtime.problems import ProblemType

_STATISTICS = Path("/proc/net/stat")
_TABLES = {"ipv4": "arp_cache", "ipv6": "ndisc_cache"}

NEIGHBOUR_TABLE_FULL = ProblemType(
    "neighbour-table-full",
    "kernel",
    Severity.WARNING,
    "the {subject} neighbour table, limited to {limit} entries, has overflowed and dropped packets ({times})",
    "raise the sysctl net.{subject}.neigh.default.gc_thresh3 to {size}, and gc_thresh2 to half of that",
)


def find_full_tables(host: CheckedHost, statistics: Path = _STATISTICS) -> Iterator[Finding]:
    """Report a table that has overflowed, and still has little room for its entries or for the mesh."""
    peers = len(host.sections["Router"].get("Paths") or ())
    for family, table in _TABLES.items():
        # Only the initial network namespace has the sysctl and the statistics.
        if not (limit := sysctl.read(f"{family}/neigh/default/gc_thresh3")):
            continue
        entries, overflows = _read_usage(statistics / table)
        # Overflows count from boot, so the size shows whether the table has been enlarged since.
        if overflows and int(limit) <= 2 * (needed := max(entries, peers)):
            yield NEIGHBOUR_TABLE_FULL.describe(
                family, limit=limit, times=pluralize(overflows, "time"), size=max(8 * needed, ENLARGED_SIZE)
            )


def _read_usage(statistics: Path) -> tuple[int, int]:
    """Return a table's entries and overflows. Each CPU has a row, which repeats the entries. Raises OSError."""
    names, *rows = map(str.split, statistics.read_text(encoding="ascii").splitlines())
    entries, overflows = names.index("entries"), names.index("table_fulls")
    return int(rows[0][entries], 16), sum(int(row[overflows], 16) for row in rows)
