"""Measures CPU time and traffic of router processes in one mesh: at the start, idle, and after restarts.

    python -m bench.cluster --nodes 20                          ours alone
    python -m bench.cluster --nodes 300 --degree 16             with fewer neighbours each
    WEAVE_NET_ROUTER=... python -m bench.cluster --nodes 20     beside as many 2.8 routers, one after the other

Every router is a process in a network namespace of its own, over sleeve, without names and addresses. Process start is
left out: routers start without peers and are then told of the first one. Wire is what the underlay's switch received,
all protocols. CPU is user and system time of all routers. With `--addresses` each bridge has so many, which the routers
tell each other as they do those of containers.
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

# From agreement to idling. Routers check their host for the first time half a minute after their start, some twice.
# They exchange views, digests and groups when the mesh has formed, the later the larger it is.
_SETTLE_S, _SETTLE_S_PER_ROUTER = 90.0, 0.5
# So many start at the same time.
_AT_ONCE = 8
_ANSWER_S = 60.0


@dataclass(slots=True)
class Sample:
    """Totals at one moment."""

    at: float
    cpu: float
    wire: int


@dataclass(slots=True)
class Result:
    """What one kind of router cost: seconds, CPU seconds and bytes a phase."""

    kind: str
    phases: dict[str, tuple[float, float, int]]
    resident: float


@contextmanager
def routers(count: int, foreign: str | None, degree: int | None = None) -> Iterator[list[Router]]:
    """Routers that run and know nobody."""
    underlay = Underlay(f"wb{os.getpid()}", subnet="10.99.0.0/22")
    with tempfile.TemporaryDirectory(prefix="weave-bench-") as directory:
        made: list[Router] = []
        try:
            for number in range(1, count + 1):
                underlay.host(number)
            underlay.know_each_other()
            # The switch works in its senders' processor time: spare it the packet filter, if that is loaded.
            run(*inside(underlay.switch, "sysctl", "-qw", "net.bridge.bridge-nf-call-iptables=0"), check=False)
            for number in range(1, count + 1):
                router = Router(underlay.host(number), Path(directory) / f"h{number}", foreign=foreign)
                made.append(router)
                router.start([], *flags(degree))
                if number % _AT_ONCE == 0:
                    wait_until(f"router {number} answers", router.answers, 60)
            for router in made:
                wait_until(f"router {router.host.number} answers", router.answers, 60)
            yield made
        finally:
            for router in made:
                router.stop(kill=True)
            underlay.remove()


def flags(degree: int | None) -> list[str]:
    return ["--conn-limit", "0", *([] if degree is None else ["--mesh-degree", str(degree)])]


def give_addresses(made: list[Router], count: int) -> None:
    for router in made if count else ():
        first = IPv4Address("10.32.0.1") + router.host.number * count
        batch = "".join(f"address add {first + number}/12 dev weave\n" for number in range(count))
        run("ip", "-n", router.host.namespace, "-batch", "-", stdin=batch)


def settling_s(count: int) -> float:
    return max(_SETTLE_S, count * _SETTLE_S_PER_ROUTER)


def sample(made: list[Router]) -> Sample:
    """CPU of all routers and bytes on the wire so far."""
    switch = made[0].host.namespace.rpartition("-")[0] + "-sw"
    listing = run("ip", "-n", switch, "-s", "-o", "link")
    wire = 0
    for line in listing.splitlines():
        if line.split(": ")[1].startswith("p"):
            wire += int(line.split("RX:")[1].split("\\")[1].split()[0])
    return Sample(time.monotonic(), sum(router.cpu_seconds() for router in made), wire)


def agree(made: list[Router], degree: int | None = None) -> bool:
    """Every router knows all others and counts the same links: all are established, and enough for the degree."""
    count = len(made)
    first = _peers(made[-1])
    found = re.fullmatch(rf"Peers: {count} \(with (\d+) established connections\)", first)
    complete = found is not None and int(found[1]) >= count * min(degree or count, count - 1)
    return complete and all(_peers(router) == first for router in made)


def _peers(router: Router) -> str:
    """The line of the status about the mesh. The router that all call gets no more of a processor than the others."""
    status = router.ask("GET", "/status", timeout=_ANSWER_S).text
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
    """The phases of one kind of router."""
    phases: dict[str, tuple[float, float, int]] = {}
    with routers(count, foreign, degree) as made:

        def phase(name: str, before: Sample) -> None:
            after = sample(made)
            phases[name] = (after.at - before.at, after.cpu - before.cpu, after.wire - before.wire)

        first = made[0].host.address
        give_addresses(made, addresses)
        before = sample(made)
        for router in made[1:]:
            router.post("/connect", f"peer={first}")
        wait_until(f"{count} routers agree", lambda: agree(made, degree), 300, interval=2.0)
        phase("start to agreement", before)
        before = sample(made)
        time.sleep(settling_s(count))
        phase("settling", before)
        before = sample(made)
        time.sleep(idle)
        phase(f"idle, {idle:.0f} s", before)
        resident = statistics.median(router.resident_bytes() for router in made) / 1e6
        for router in made[:: max(1, count // 10)] if foreign is None else ():
            assert router.report()["Bindings"]["Known"] == count * addresses, "all addresses are known by now"
        victims = made[count // 2 :][:restarts]
        for victim in victims:
            victim.stop(kill=True)
        for victim in victims:
            victim.start([first], *flags(degree))
        for victim in victims:
            wait_until("the restarted router answers", victim.answers, 60)
        before = sample(made)
        wait_until(f"{count} routers agree again", lambda: agree(made, degree), 120, interval=1.0)
        phase("one restart" if restarts == 1 else f"{restarts} restarts at once", before)
    return Result(kind, phases, resident)


def show(results: list[Result], count: int) -> None:
    """A table, and ours over theirs."""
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
    """The command line."""
    parser = argparse.ArgumentParser(prog="bench cluster", description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--nodes", type=int, default=20)
    parser.add_argument("--idle", type=float, default=60.0, help="seconds of idling to measure")
    parser.add_argument("--restarts", type=int, default=1, help="how many routers restart at once")
    parser.add_argument("--degree", type=int, help="the number of neighbours (--mesh-degree); only ours has it")
    parser.add_argument("--addresses", type=int, default=0, help="of each host")
    options = parser.parse_args()
    require_root()
    results = [measure("ours", options.nodes, None, options.idle, options.restarts, options.degree, options.addresses)]
    real = os.environ.get("WEAVE_NET_ROUTER")
    if real and options.degree is None:
        results.append(measure("2.8", options.nodes, real, options.idle, options.restarts, None, options.addresses))
    elif not real:
        print("WEAVE_NET_ROUTER names no 2.8 router: no ratios")
    show(results, options.nodes)


if __name__ == "__main__":
    main()
