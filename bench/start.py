"""Measures a router's start (CPU time, time to the first answer, memory), and the interruption by a restart.

    python -m bench.start                           weave_py only
    WEAVE_NET_ROUTER=... python -m bench.start      also the interruption by a restart of Weave Net 2.8

A first start creates the bridge and its devices, and a restart finds them. CPU is the user and system time until the
first response of the HTTP API, which opens last. The "silence" is the longest gap between the replies to a ping every
20 ms between two containers, over sleeve, while the router of one of them restarts.
"""

import argparse
import os
import re
import resource
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

from bench.tables import Table, Value, report_tables
from lab.net import LabError, Underlay, attach_veth, inside, require_root
from lab.router import RANGE, Router, socket_in, wait_until
from lab.traffic import ping

_TIMEOUT_S = 20.0
_POLL_S = 0.01
_SETTLE_S = 2.0


@dataclass(slots=True)
class Starts:
    """Measurements of several starts: seconds and CPU seconds until the first response, and RSS in MB soon after."""

    answers: list[float] = field(default_factory=list)
    cpu: list[float] = field(default_factory=list)
    resident: list[float] = field(default_factory=list)


def time_first_response(router: Router) -> float:
    """Start the router, and return the seconds until it responds. The first polls use sockets created beforehand."""
    waiting = [socket_in(router.host.namespace) for _ in range(3)]
    started = time.monotonic()
    router.start([])
    while time.monotonic() - started < _TIMEOUT_S:
        sock = waiting.pop() if waiting else socket_in(router.host.namespace)
        with sock:
            if sock.connect_ex(("127.0.0.1", 6784)) == 0:
                sock.sendall(b"GET /status HTTP/1.0\r\n\r\n")
                if sock.recv(64, socket.MSG_WAITALL).startswith(b"HTTP/1"):
                    return time.monotonic() - started
        time.sleep(_POLL_S)
    raise LabError(f"no answer within {_TIMEOUT_S:.0f} s")


def measure_start(router: Router, starts: Starts) -> None:
    """Start the router, record its measurements, and stop it."""
    try:
        starts.answers.append(time_first_response(router))
        starts.cpu.append(router.cpu_seconds())
        time.sleep(_SETTLE_S)
        starts.resident.append(router.resident_bytes() / 1e6)
    finally:
        router.stop()


def measure_starts(rounds: int, *, fast: bool, build: Path | None = None, full: bool = False) -> tuple[Starts, Starts]:
    """Measure first starts, and restarts on the same host. `full` adds IPAM and DNS."""
    first, restarts = Starts(), Starts()
    for number in range(rounds):
        underlay = Underlay(f"wt{os.getpid()}-{number}{'f' if fast else ''}")
        with tempfile.TemporaryDirectory(prefix="weave-bench-") as directory:
            try:
                router = Router(
                    underlay.host(1),
                    Path(directory) / "1",
                    fastdp=fast,
                    build=build,
                    ipam=RANGE if full else "",
                    dns=full,
                )
                measure_start(router, first)
                measure_start(router, restarts)
            finally:
                underlay.remove()
    return first, restarts


def build_start_table(rounds: int) -> Table:
    """Measure the starts with each data path, and return their medians."""
    rows: list[list[Value]] = []
    for name, fast in (("sleeve only", False), ("fastdp", True)):
        first, restarts = measure_starts(rounds, fast=fast)
        rows.append([name, *map(statistics.median, (first.cpu, restarts.cpu, first.answers, first.resident))])
    cpu_titles = ("CPU time of the first start, s", "CPU time of a restart, s")
    return Table("start", ("data path", *cpu_titles, "time to the first response, s", "resident memory, MB"), rows)


def compare_starts(rounds: int, build: Path) -> Table:
    """Return the ratios of a restart with fastdp to that of another checkout, in turns."""
    rows: list[list[Value]] = []
    for name, full in (("without IPAM and DNS", False), ("with both", True)):
        pairs = [
            [measure_starts(1, fast=True, build=each, full=full)[1] for each in (None, build)] for _ in range(rounds)
        ]
        cpu = statistics.median(ours.cpu[0] / theirs.cpu[0] for ours, theirs in pairs)
        rows.append([name, cpu, statistics.median(ours.resident[0] / theirs.resident[0] for ours, theirs in pairs)])
    return Table("start-ratios", ("ratio to the other checkout", "CPU time", "resident memory"), rows)


def measure_outages(rounds: int, foreign: str | None) -> list[float]:
    """Return the longest gap in the traffic between two containers, in seconds, for each restart of one router."""
    underlay = Underlay(f"wr{os.getpid()}")
    with tempfile.TemporaryDirectory(prefix="weave-bench-") as directory:
        routers = [Router(underlay.host(number), Path(directory) / str(number), foreign=foreign) for number in (1, 2)]
        try:
            one, two = routers
            one.start([two.host.address])
            two.start([one.host.address])
            for router in routers:
                wait_until("the router answers", router.is_responding, _TIMEOUT_S)
            for number, router in enumerate(routers, 1):
                attach_veth(router.host.namespace, underlay.container(number), number, [f"10.32.0.{number}/24"])
            return [_measure_outage(underlay.container(1), one, two) for _ in range(rounds)]
        finally:
            for router in routers:
                router.stop(kill=True)
            underlay.remove()


def _measure_outage(source: str, one: Router, two: Router) -> float:
    wait_until("containers reach each other", lambda: ping(source, "10.32.0.2", count=1), 60)
    time.sleep(_SETTLE_S)
    command = inside(source, "ping", "-n", "-D", "-i", "0.02", "10.32.0.2")
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as pings:
        time.sleep(1)
        two.stop()
        two.start([one.host.address])
        time.sleep(1)
        wait_until("containers reach each other again", lambda: ping(source, "10.32.0.2", count=1), 60)
        time.sleep(1)
        pings.terminate()
        answers = [float(at) for at in re.findall(r"(?m)^\[([\d.]+)\] \d+ bytes from", pings.communicate()[0])]
    return max(later - earlier for earlier, later in pairwise(answers))


def _read_children_cpu() -> float:
    """Return the CPU seconds of all child processes that were waited for."""
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def measure_status_cpu(rounds: int) -> list[float]:
    """Return the CPU seconds of each run of `weave status` against a running router."""
    underlay = Underlay(f"wc{os.getpid()}")
    cpu_times = []
    with tempfile.TemporaryDirectory(prefix="weave-bench-") as directory:
        router = Router(underlay.host(1), Path(directory) / "1")
        try:
            time_first_response(router)
            for _ in range(rounds):
                before = _read_children_cpu()
                command = inside(router.host.namespace, sys.executable, "-m", "weave_py.cli", "status")
                subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
                cpu_times.append(_read_children_cpu() - before)
        finally:
            router.stop()
            underlay.remove()
    return cpu_times


def print_row(label: str, values: list[float], unit: str, target: str) -> None:
    """Print the median, the range and the target."""
    print(f"{label:44} {statistics.median(values):6.2f} {unit:2}  ({min(values):.2f} to {max(values):.2f}; {target})")


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench start", description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--rounds", type=int, default=5)
    parts = parser.add_mutually_exclusive_group()
    parts.add_argument("--only", choices=("starts", "command", "silence"), help="run only this part")
    parts.add_argument("--beside-build", type=Path, metavar="DIR", help="only compare starts with this checkout's")
    options = parser.parse_args()
    require_root()
    # An installed router has compiled bytecode, so this one must have it too.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    if options.beside_build:
        report_tables(compare_starts(options.rounds, options.beside_build.resolve()))
        return
    if options.only in (None, "starts"):
        report_tables(build_start_table(options.rounds))
    if options.only in (None, "command"):
        print_row("weave status: CPU", measure_status_cpu(options.rounds), "s", "target 0.05")
    if options.only in (None, "silence"):
        ours = measure_outages(options.rounds, None)
        print_row("silence of a pair, sleeve router restarted", ours, "s", "target half of 2.8's")
        if foreign := os.environ.get("WEAVE_NET_ROUTER"):
            theirs = measure_outages(options.rounds, foreign)
            ratio = statistics.median(ours) / statistics.median(theirs)
            print_row("  the same with 2.8", theirs, "s", f"ratio {ratio:.2f}")
        else:
            print("  WEAVE_NET_ROUTER is not set: no ratio to Weave Net 2.8")


if __name__ == "__main__":
    main()
