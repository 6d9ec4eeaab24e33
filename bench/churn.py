"""Measures the routers' memory while containers, addresses and names come and go.

    script/bench churn [--cycles N] [--seconds S]

In each cycle, 25 containers, 300 addresses and 300 names are added and removed on the first of three hosts, and the
router of the third host restarts. The second is a bystander. Every router keeps the tombstone of a name for 30 minutes,
as Weave Net does, so memory can level off only in a longer run. The default takes 40 minutes.

Gossiping all names briefly takes some megabytes. A row therefore shows the median and the maximum of one sample a
second, taken in the pauses of its last three cycles.
"""

import argparse
import secrets
import statistics
import time
from collections import deque

from lab.net import attach_veth, require_root, run
from lab.router import RANGE
from lab.traffic import ping
from tests.clusters import Cluster, cluster, mesh_links

_CONTAINERS, _ADDRESSES = 25, 300
_FIRST_CONTAINER = 100
_CYCLES_PER_ROW, _CYCLES_SAMPLED = 10, 3


def run_cycle(lab: Cluster, target: str) -> None:
    """Run one cycle. Each container pings `target`, so that other routers learn its MAC address."""
    router = lab.routers[1]
    cidrs = {ident: router.allocate(ident) for ident in (secrets.token_hex(32) for _ in range(_ADDRESSES))}
    for ident, cidr in cidrs.items():
        router.add_name(f"{ident[:12]}.weave.local", ident, cidr.partition("/")[0])
    numbers = range(_FIRST_CONTAINER, _FIRST_CONTAINER + _CONTAINERS)
    for number, cidr in zip(numbers, cidrs.values(), strict=False):
        container = lab.underlay.container(number)
        attach_veth(router.host.namespace, container, number, [cidr], offload=True)
        assert ping(container, target, count=1), f"no answer to {cidr}"
    lab.routers[3].stop()
    lab.start(3, [1, 2])
    lab.await_links(mesh_links(3))
    for number in numbers:
        run("ip", "-n", lab.underlay.container(number), "link", "del", "ethwe")
    for ident in cidrs:
        router.request_ok("DELETE", f"/name/{ident}")
        router.request_ok("DELETE", f"/ip/{ident}")


def sample_memory(lab: Cluster, end: float) -> list[list[int]]:
    """Sample the RSS of the busy router and of the bystander, in bytes, every second until `end`."""
    samples = []
    while True:
        samples.append([lab.routers[number].resident_bytes() for number in (1, 2)])
        if time.monotonic() >= end:
            return samples
        time.sleep(min(1.0, max(0.0, end - time.monotonic())))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cycles", type=int, default=60)
    parser.add_argument("--seconds", type=float, default=40.0, help="minimum duration of each cycle")
    options = parser.parse_args()
    require_root()
    with cluster(ipam=RANGE, dns=True, fastdp=True) as lab:
        lab.start_all(3)
        lab.await_links(mesh_links(3))
        target = lab.attach(2).address
        print(f"{'cycles':>6}{'busy router':>32}{'bystander':>32}   (resident, its growth, highest)")
        before: list[float] = []
        recent: deque[list[list[int]]] = deque(maxlen=_CYCLES_SAMPLED)
        for done in range(options.cycles + 1):
            end = time.monotonic() + (options.seconds if done else 0.0)
            if done:
                run_cycle(lab, target)
            recent.append(sample_memory(lab, end))
            if done % _CYCLES_PER_ROW == 0 or done == options.cycles:
                routers = list(zip(*(sample for pause in recent for sample in pause), strict=True))
                sizes = list(map(statistics.median, routers))
                rows = zip(sizes, before or sizes, map(max, routers), strict=True)
                cells = (f"{size / 1e6:11.1f} MB{size / old - 1:+8.1%}{peak / 1e6:7.1f} MB" for size, old, peak in rows)
                print(f"{done:6}{''.join(cells)}", flush=True)
                before = sizes


if __name__ == "__main__":
    main()
