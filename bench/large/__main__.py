"""Measures one real router among hundreds of simulated peers in a full mesh: idle, and when another router restarts.

    script/bench large --peers 250 500 1000
    script/bench large --beside-build DIR        with the ratios to that checkout

The router has fastdp, IPAM and DNS, and each peer has 30 pods (`bench.large.mirror`). A restart's CPU time is that of
the period after it, less that of an idle period of the same length.
"""

import argparse
import asyncio
import os
import tempfile
from pathlib import Path

from bench.large.mirror import NETWORK, Mirror, MirroredMesh
from bench.tables import Table, Value, report_tables
from lab.net import NETNS, LabError, Underlay, require_root, run_ip
from lab.router import RANGE, Router, peer_name, wait_until
from linux.netns import run_in_namespace
from mesh.base.names import parse_peer_name
from weave_py.runtime.limits import raise_descriptor_limit

_CONCURRENT_DIALS = 16
_DOWNTIME_S = 5.0


async def measure_cpu(router: Router, seconds: float) -> float:
    before = router.cpu_seconds()
    await asyncio.sleep(seconds)
    return router.cpu_seconds() - before


async def form_mesh(router: Router, count: int) -> MirroredMesh:
    short_id = router.report()["Router"]["Peers"][0]["ShortID"]
    mesh = MirroredMesh(parse_peer_name(peer_name(1)), router.host.address, short_id)
    mirrors = [Mirror(mesh, number) for number in range(2, count + 2)]
    for start in range(0, count, _CONCURRENT_DIALS):
        async with asyncio.timeout(60):
            await asyncio.gather(*(mirror.connect() for mirror in mirrors[start : start + _CONCURRENT_DIALS]))
    for mirror in mirrors:
        mirror.announce_entry()
        mirror.announce_pods()
        await asyncio.sleep(0)
    return mesh


async def restart_peer(mesh: MirroredMesh) -> None:
    *others, old = mesh.mirrors.values()
    old.close()
    await asyncio.sleep(1)
    for mirror in others:
        mirror.announce_entry(old.name)
    await asyncio.sleep(_DOWNTIME_S)
    new = Mirror(mesh, old.number, old.version)
    async with asyncio.timeout(60):
        await new.connect()
    new.announce_entry()
    new.announce_pods()
    await asyncio.sleep(1)
    for mirror in others:
        mirror.announce_entry(new.name)


async def measure_phases(router: Router, count: int, settle: float, period: float) -> dict[str, float]:
    mesh = await form_mesh(router, count)
    await measure_cpu(router, settle)
    idle = await measure_cpu(router, period)
    busy, _ = await asyncio.gather(measure_cpu(router, period), restart_peer(mesh))
    resident = router.resident_bytes()
    if f"with {count * (count + 1)} established" not in (status := router.get("/status")) or router.count_failovers():
        raise LabError(f"the router has given up links, or does not see a full mesh:\n{status}")
    links = router.get("/status/connections").count("established fastdp")
    for mirror in list(mesh.mirrors.values()):
        mirror.close()
    return {
        "links in the kernel": links,
        "CPU time while idle, % of a core": 100 * idle / period,
        "resident memory, MB": resident / 1e6,
        "CPU time when another router restarts, s": busy - idle,
    }


def measure_router(count: int, settle: float, period: float, build: Path | None = None) -> dict[str, float]:
    underlay = Underlay(f"wb{os.getpid()}")
    with tempfile.TemporaryDirectory(prefix="weave-bench-") as directory:
        router = Router(underlay.host(1), Path(directory), ipam=RANGE, dns=True, fastdp=True, build=build)
        try:
            others = underlay.host(2)
            run_ip(others.namespace, f"route add local {NETWORK} dev lo")
            run_ip(router.host.namespace, f"route add {NETWORK} via {others.address}")
            seeds = ",".join(map(peer_name, range(1, count + 2)))
            router.start([], "--ipalloc-init", f"seed={seeds}", *(["--conn-limit", "0"] if build else []))
            wait_until("the router answers", router.is_responding, 60)
            router.weave("expose")
            return run_in_namespace(
                str(NETNS / others.namespace), lambda: asyncio.run(measure_phases(router, count, settle, period))
            )
        finally:
            router.stop(kill=True)
            underlay.remove()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--peers", type=int, nargs="+", default=[500], help="numbers of peers, one after another")
    parser.add_argument("--settle", type=float, default=240.0, help="seconds from the start to idling")
    parser.add_argument("--period", type=float, default=120.0, help="seconds of idling, and after the restart")
    parser.add_argument("--beside-build", type=Path, metavar="DIR", help="a checkout to compare with")
    options = parser.parse_args()
    require_root()
    raise_descriptor_limit()
    columns = {}
    for count in options.peers:
        ours = columns[f"{count:,} peers"] = measure_router(count, options.settle, options.period)
        if options.beside_build:
            earlier = measure_router(count, options.settle, options.period, options.beside_build.resolve())
            columns[f"ratio at {count:,}"] = {label: ours[label] / earlier[label] for label in ours}
    rows: list[list[Value]] = [[label, *(column[label] for column in columns.values())] for label in ours]
    report_tables(Table("large", ("measurement", *columns), rows))


if __name__ == "__main__":
    main()
