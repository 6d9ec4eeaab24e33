"""Measures failover, NAT traversal and the choice of relays across sites, beside Nebula.

    script/bench sites                                         the whole table; about 12 minutes
    script/bench sites --rows 'black-hole*,reboot'             some rows; an unknown name lists them all
    script/bench sites --beside-build ../earlier               also with that checkout as relay and as far end
    WEAVE_NET_ROUTER=... script/bench sites                    likewise with Weave Net 2.8
    script/bench sites --beside-build ../earlier --columns ours,earlier     a column for a mesh of that checkout

Each cell has its own network of namespaces (lab/wan), in which hosts know only the hubs. Routers have a password unless
the row names a data path, or is that of the shared gateway. An outage is the longest run of lost pings, at twenty a
second. The way of packets is read from a capture between the sites. Cells run side by side, since they mostly wait.

If this checkout misses a target, a note below the table names it, and the exit status is 1.
"""

import argparse
import fnmatch
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from bench.references import OURS, name_nebula, name_weave_net
from bench.sites.rows import Cell, Row, list_rows
from bench.tables import Table, Value, report_tables
from lab.environment import reset_environment
from lab.net import ISOLATE, LabError, require_root, run
from lab.wan.testbed import Program, Wan, create_wan

_OURS, _NEBULA = "ours", "nebula"
# Routers start with a burst of CPU time, so cells begin one after another.
_STAGGER_S = 3.0


def measure_cell(row: Row, column: str, older: Mapping[str, Program]) -> Cell:
    """Measure a row with the overlay of a column. A failure's cause is printed to stderr."""
    kind = row.nebula if column == _NEBULA and row.nebula else Wan
    try:
        with create_wan(password=row.password, fastdp=row.fastdp, kind=kind) as wan:
            wan.programs.update(row.programs)
            if column in older:
                wan.programs.default_factory = lambda: older[column]
            cell = row.measure(wan)
            details = "" if cell.is_met else wan.describe_routers()
    except LabError as error:
        cell, details = Cell({}, False), "\n".join(getattr(error, "__notes__", ()))
        print(f"{row.name}, {column}: {error}", file=sys.stderr)
    print(f"{row.name}, {column}: {cell.values}", file=sys.stderr)
    if column == _OURS and details:
        print(details, file=sys.stderr)
    return cell


def measure_table(
    rows: Sequence[Row], columns: Sequence[str], older: Mapping[str, Program], jobs: int
) -> dict[tuple[str, str], Cell]:
    """Measure all cells, by row name and column. Other overlays run only in the rows that apply to Nebula."""
    cells = [(row, column) for row in rows for column in columns if column == _OURS or row.nebula]
    # Rows of several minutes begin early.
    cells.sort(key=lambda cell: (not cell[0].is_heavy, not re.search("loss|long|idle", cell[0].name)))
    futures: dict[tuple[str, str], Future[Cell]] = {}
    with ThreadPoolExecutor(jobs) as pool:
        for row, column in cells:
            future = futures[row.name, column] = pool.submit(measure_cell, row, column, older)
            if row.is_heavy:
                future.result()
            else:
                time.sleep(_STAGGER_S)
    return {key: future.result() for key, future in futures.items()}


def build_table(rows: Sequence[Row], columns: Sequence[str], cells: Mapping[tuple[str, str], Cell]) -> Table:
    """Return a table with a line for each quantity of each situation."""
    lines: list[list[Value]] = []
    notes = []
    for row in rows:
        results = [cells.get((row.name, column)) for column in columns]
        quantities = dict.fromkeys(quantity for cell in results if cell for quantity in cell.values) or {"": None}
        for index, quantity in enumerate(quantities):
            values = [_get_value(cell, quantity) for cell in results]
            lines.append([None if index else row.situation, quantity, *values])
        if (row.name, _OURS) in cells and not cells[row.name, _OURS].is_met:
            notes.append(f"The row `{row.name}` missed its target ({row.target}).")
    return Table("sites", ["situation", "measurement", *map(_name_column, columns)], lines, notes)


def _get_value(cell: Cell | None, quantity: str) -> Value:
    if cell is None:
        return None
    return cell.values.get(quantity) if cell.values else "fails"


def _name_column(column: str) -> str:
    if column == _NEBULA:
        return name_nebula()
    return {_OURS: OURS, "2.8": name_weave_net()}.get(column, column)


def _select_names(patterns: str, names: Sequence[str], what: str) -> list[str]:
    """Return the names that match a list of shell patterns. Raises ValueError if a pattern matches none."""
    for pattern in patterns.split(","):
        if not fnmatch.filter(names, pattern):
            raise ValueError(f"no {what} {pattern!r}; choose from {', '.join(names)}")
    return [name for name in names if any(fnmatch.fnmatch(name, pattern) for pattern in patterns.split(","))]


def _find_older_routers(build: Path | None) -> dict[str, Program]:
    """Return the older routers that the user has given, by column name. Raises ValueError."""
    older = {}
    if build is not None:
        if not (build / "weave_py").is_dir():
            raise ValueError(f"{build} is not a checkout of weave_py")
        older["earlier"] = Program(build=build.resolve())
    if foreign := os.environ.get("WEAVE_NET_ROUTER"):
        older["2.8"] = Program(foreign=os.path.abspath(foreign))
    return older


def _run_isolated() -> int:
    """Run this command again in its own namespaces, so that an interruption leaves nothing behind."""
    reset_environment()
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    with tempfile.TemporaryDirectory(prefix="weave-bench-") as directory:
        command = [*ISOLATE, sys.executable, "-m", "bench.sites", *sys.argv[1:], "--isolated"]
        return subprocess.call(command, env={**os.environ, "TMPDIR": directory})


def main() -> int:
    parser = argparse.ArgumentParser("bench sites", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--rows", default="*", help="names or shell patterns, separated by commas")
    parser.add_argument("--columns", default=f"{_OURS},{_NEBULA}", help="also 'earlier' and '2.8', if they are given")
    parser.add_argument("--beside-build", type=Path, metavar="DIR", help="a checkout of an earlier release")
    parser.add_argument("--loss-seconds", type=float, default=600, help="duration of the rows with 5 %% loss")
    parser.add_argument("--jobs", type=int, default=16, help="cells that run at the same time")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    try:
        older = _find_older_routers(options.beside_build)
        every_row = {row.name: row for row in list_rows(older, options.loss_seconds)}
        rows = [every_row[name] for name in _select_names(options.rows, list(every_row), "row")]
        columns = _select_names(options.columns, [_OURS, *older, _NEBULA], "column")
        if options.jobs < 1:
            raise ValueError(f"--jobs {options.jobs}: it must be at least 1")
        if _NEBULA in columns and not shutil.which("nebula"):
            raise ValueError("nebula is not installed: run script/bootstrap --dev, or use --columns ours")
        require_root()
    except (ValueError, LabError) as error:
        parser.error(str(error))
    if not options.isolated:
        return _run_isolated()
    run("mount", "-t", "tmpfs", "bench", "/run")
    cells = measure_table(rows, columns, older, options.jobs)
    report_tables(build_table(rows, columns, cells))
    return 0 if all(cell.is_met for (_, column), cell in cells.items() if column == _OURS) else 1


if __name__ == "__main__":
    sys.exit(main())
