"""The benchmark `peers`: its statistics, and that it notices when packets take another path than a row names."""

import contextlib
import dataclasses
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from bench.peers import testbed
from bench.peers.cell import Cell
from bench.peers.estimates import estimate_median, estimate_ratio
from bench.peers.evidence import WireFormat
from bench.peers.loads import COLUMNS
from bench.peers.rows import ROWS, Row


@pytest.mark.parametrize(("count", "rank"), [(6, 1), (8, 1), (9, 2), (20, 6), (100, 40)])
def test_interval_of_the_median_has_the_ranks_of_the_sign_test(count: int, rank: int) -> None:
    median = (count + 1) / 2
    assert estimate_median(range(count, 0, -1)) == (median, median - rank)


def test_ratio_is_unaffected_by_rounds_that_slow_both_rows() -> None:
    reference = [100, 400, 100, 900, 200, 100]
    assert estimate_ratio([time / 2 for time in reference], reference) == (0.5, 0)


@pytest.mark.parametrize(("packets", "seconds", "is_fault"), [(64, 7, False), (64, 1, True), (120, 1000, True)])
def test_renewals_of_a_slow_cached_flow_are_no_fault(packets: int, seconds: float, is_fault: bool) -> None:
    cell = Cell.__new__(Cell)
    cell.row, cell.column, cell.faults, cell._operations = ROWS["esp"], COLUMNS["stream"], [], 120
    cell._check_forwarded(1, packets, seconds)
    assert bool(cell.faults) == is_fault


def list_faults(row: Row, network: testbed.Testbed) -> str:
    with contextlib.ExitStack() as sockets:
        cell = Cell(row, COLUMNS["rr"], network, sockets)
        with cell.verify_path():
            cell.measure_round()
    return "\n".join(cell.faults)


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "false_format", "faults"),
    [
        ("flannel-vxlan", WireFormat.PLAIN, ["packets of VXLAN", "passed the stack of node 1"]),
        ("host", WireFormat.VXLAN, ["packets of plain IP", "bypassed the stack of node 2"]),
    ],
)
def test_row_that_names_another_path_has_faults(
    name: str, false_format: WireFormat, faults: list[str], tmp_path: Path
) -> None:
    row = ROWS[name]
    false_row = dataclasses.replace(row, wire_format=false_format, bypasses_stack=not row.bypasses_stack)
    with contextlib.ExitStack() as cleanup:
        network = testbed.Testbed(f"peers{os.getpid()}", tmp_path, cleanup)
        row.set_up(network)
        assert not list_faults(row, network)
        found = list_faults(false_row, network)
    assert [fault for fault in faults if fault not in found] == []


@pytest.mark.release
@pytest.mark.skipif(not shutil.which("clang"), reason="needs clang")
def test_short_run_fills_every_cell_on_the_named_paths() -> None:
    command = [sys.executable, "-m", "bench.peers", "--rows", "calico,cilium,off", "--rounds", "6"]
    done = subprocess.run(command, capture_output=True, text=True, cwd=Path(__file__).parents[1], check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    times, ratios = 4 * len(COLUMNS), 3 * (len(COLUMNS) + 1)
    assert len(re.findall(r"\| +[\d.,]+ (?=\|)", done.stdout)) == times + ratios


@pytest.mark.release
def test_cases_are_measured_on_their_paths() -> None:
    command = [sys.executable, "-m", "bench.peers", "--cases", "pool,udp-socket,docker,host-udp", "--rounds", "20"]
    done = subprocess.run(command, capture_output=True, text=True, cwd=Path(__file__).parents[1], check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.findall(r"\| (VXLAN|plain IP) +(?:\| +[\d.,]+ ){5}", done.stdout) == [*["VXLAN"] * 3, "plain IP"]
