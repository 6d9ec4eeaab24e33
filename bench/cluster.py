"""Measures CPU time and traffic of router processes in one mesh: at the start, idle, and after restarts.

    python -m bench.cluster --nodes 20                          weave_py only
    python -m bench.cluster --nodes 300 --degree 16             with fewer neighbours each
    WEAVE_NET_ROUTER=... python -m bench.cluster --nodes 20     followed by as many Weave Net 2.8 routers

Every router is a process in its own network namespace, and uses sleeve, without DNS and IPAM. Process start-up is not
measured: routers start without peers and are then connected to the first one. "Wire" is the traffic of all protocols
that the underlay's switch received. CPU is the user and system time of all routers. With `--addresses` each bridge has
that many addresses, which the routers advertise as they do those of containers.
"""

import argparse
import os
import re
import statistics
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from ipaddress import IPv4Address
from pathlib import Path

from lab.net import Underlay, inside, require_root, run
from lab.router import Router, wait_until

# The time from convergence until the mesh is idle. Routers first check their host 30 s after their start, some twice.
# They exchange monitor entries, digests and groups once the mesh has formed, which is later in a larger mesh.
_SETTLE_S, _SETTLE_S_PER_ROUTER = 90.0, 0.5
# The number of routers that start at the same time.
_START_BATCH = 8
_RESPONSE_TIMEOUT_S = 60.0


@dataclass(slots=True)
class Sample:
    """Totals at one moment."""

    at: float
    cpu: float
    wire: int


@dataclass(slots=True)
class Result:
    """The cost of one kind of router: seconds, CPU seconds and bytes of each phase, and the RSS in MB."""

    kind: str
    phases: dict[str, tuple[float, float, int]]
    resident: float


@contextmanager
def run_routers(count: int, foreign: str | None, degree: int | None = None) -> Iterator[list[Router]]:
    """Run routers without peers, within the `with` block."""
    underlay = Underlay(f"wb{os.getpid()}", subnet="10.99.0.0/22")
    with tempfile.TemporaryDirectory(prefix="weave-bench-") as directory:
        routers: list[Router] = []
        try:
            for number in range(1, count + 1):
                underlay.host(number)
            underlay.add_static_neighbours()
            # The switch runs on its senders' CPU time, so it must not call iptables if br_netfilter is loaded.
            run(*inside(underlay.switch, "sysctl", "-qw", "net.bridge.bridge-nf-call-iptables=0"), check=False)
            for number in range(1, count + 1):
                router = Router(underlay.host(number), Path(directory) / f"h{number}", foreign=foreign)
                routers.append(router)
                router.start([], *build_flags(degree))
                if number % _START_BATCH == 0:
                    wait_until(f"router {number} answers", router.is_responding, 60)
            for router in routers:
                wait_until(f"router {router.host.number} answers", router.is_responding, 60)
            yield routers
        finally:
            for router in routers:
                router.stop(kill=True)
            underlay.remove()


def build_flags(degree: int | None) -> list[str]:
    return ["--conn-limit", "0", *([] if degree is None else ["--mesh-degree", str(degree)])]


def add_addresses(routers: list[Router], count: int) -> None:
    for router in routers if count else ():
        first = IPv4Address("10.32.0.1") + router.host.number * count
        batch = "".join(f"address add {first + number}/12 dev weave\n" for number in range(count))
        run("ip", "-n", router.host.namespace, "-batch", "-", stdin=batch)


def settling_time_s(count: int) -> float:
    return max(_SETTLE_S, count * _SETTLE_S_PER_ROUTER)


def take_sample(routers: list[Router]) -> Sample:
    """Read the CPU time of all routers and the bytes on the wire so far."""
    switch = routers[0].host.namespace.rpartition("-")[0] + "-sw"
    listing = run("ip", "-n", switch, "-s", "-o", "link")
    wire = 0
    for line in listing.splitlines():
        if line.split(": ")[1].startswith("p"):
            wire += int(line.split("RX:")[1].split("\\")[1].split()[0])
    return Sample(time.monotonic(), sum(router.cpu_seconds() for router in routers), wire)


def has_converged(routers: list[Router], degree: int | None = None) -> bool:
    """Whether every router knows all others and counts the same links, all established and enough for the degree."""
    count = len(routers)
    first = _read_peers_line(routers[-1])
    match = re.fullmatch(rf"Peers: {count} \(with (\d+) established connections\)", first)
    complete = match is not None and int(match[1]) >= count * min(degree or count, count - 1)
    return complete and all(_read_peers_line(router) == first for router in routers)


def _read_peers_line(router: Router) -> str:
    """Return the "Peers:" line of the status. The hub gets no more CPU than the others, so it may respond slowly."""
    status = router.request("GET", "/status", timeout=_RESPONSE_TIMEOUT_S).text
    return next(line.strip() for line in status.splitlines() if "Peers:" in line)


def measure(
    kind: str,
    count: int,
    foreign: str | None,
    idle: float,
    restarts: int = 1,
    degree: int | None = None,
    addresses: int = 0,
) -> Result:
    """Measure the phases for one kind of router."""
    phases: dict[str, tuple[float, float, int]] = {}
    with run_routers(count, foreign, degree) as routers:

        def record_phase(name: str, before: Sample) -> None:
            after = take_sample(routers)
            phases[name] = (after.at - before.at, after.cpu - before.cpu, after.wire - before.wire)

        first = routers[0].host.address
        add_addresses(routers, addresses)
        before = take_sample(routers)
        for router in routers[1:]:
            router.post("/connect", f"peer={first}")
        wait_until(f"{count} routers agree", lambda: has_converged(routers, degree), 300, interval=2.0)
        record_phase("start to agreement", before)
        before = take_sample(routers)
        time.sleep(settling_time_s(count))
        record_phase("settling", before)
        before = take_sample(routers)
        time.sleep(idle)
        record_phase(f"idle, {idle:.0f} s", before)
        resident = statistics.median(router.resident_bytes() for router in routers) / 1e6
        for router in routers[:: max(1, count // 10)] if foreign is None else ():
            assert router.report()["Bindings"]["Known"] == count * addresses, "all addresses are known by now"
        victims = routers[count // 2 :][:restarts]
        for victim in victims:
            victim.stop(kill=True)
        for victim in victims:
            victim.start([first], *build_flags(degree))
        for victim in victims:
            wait_until("the restarted router answers", victim.is_responding, 60)
        before = take_sample(routers)
        wait_until(f"{count} routers agree again", lambda: has_converged(routers, degree), 120, interval=1.0)
        record_phase("one restart" if restarts == 1 else f"{restarts} restarts at once", before)
    return Result(kind, phases, resident)


def print_table(results: list[Result], count: int) -> None:
    """Print the table, with the ratios of weave_py to Weave Net 2.8."""
    print(f"N = {count}, sleeve, {len(os.sched_getaffinity(0))} processors")
    kinds = "".join(f"{result.kind:>32}" for result in results)
    print(f"  {'':22}{kinds}{'         ours/2.8' if len(results) > 1 else ''}")
    for name in results[0].phases:
        line = f"  {name:22}"
        for result in results:
            seconds, cpu, wire = result.phases[name]
            line += f"{seconds:8.1f} s {cpu:7.2f} CPU {wire / 1e6:9.2f} MB"
        if len(results) > 1:
            (_, cpu, wire), (_, cpu2, wire2) = results[0].phases[name], results[1].phases[name]
            line += f"   CPU {cpu / max(cpu2, 1e-9):5.2f}  wire {wire / max(wire2, 1):5.2f}"
        print(line)
    print("  resident, median       " + "".join(f"{result.resident:29.2f} MB" for result in results))


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench cluster", description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--nodes", type=int, default=20)
    parser.add_argument("--idle", type=float, default=60.0, help="seconds of idling to measure")
    parser.add_argument("--restarts", type=int, default=1, help="how many routers restart at once")
    parser.add_argument("--degree", type=int, help="the number of neighbours (--mesh-degree); only ours has it")
    parser.add_argument("--addresses", type=int, default=0, help="number of addresses on each host")
    options = parser.parse_args()
    require_root()
    results = [measure("ours", options.nodes, None, options.idle, options.restarts, options.degree, options.addresses)]
    foreign = os.environ.get("WEAVE_NET_ROUTER")
    if foreign and options.degree is None:
        results.append(measure("2.8", options.nodes, foreign, options.idle, options.restarts, None, options.addresses))
    elif not foreign:
        print("WEAVE_NET_ROUTER is not set: no ratios to Weave Net 2.8")
    print_table(results, options.nodes)


if __name__ == "__main__":
    main()
