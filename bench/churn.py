"""Measures the routers' memory while containers, addresses and names come and go.

    script/bench churn [--cycles N] [--seconds S]

In each cycle 25 containers, 300 addresses and 300 names come and go on the first of three hosts, and the third one's
router restarts. The second is a bystander. Every router keeps a removed name for 30 minutes, as Weave Net does, so
memory can level off only in a longer run: the default takes 40 minutes.

Gossip of all names takes some megabytes for a moment. A row therefore has the median of one sample a second, taken in
the pauses of its last three cycles, and the highest of these samples.
"""

import argparse
import secrets
import statistics
import time
from collections import deque

from lab.net import plug, require_root, run
from lab.router import RANGE
from lab.traffic import ping
from tests.clusters import Cluster, cluster, mesh_links

_CONTAINERS, _ADDRESSES = 25, 300
_FIRST_CONTAINER = 100
_CYCLES_PER_ROW, _CYCLES_SAMPLED = 10, 3


def cycle(made: Cluster, target: str) -> None:
    """Each container pings `target`, so that other routers learn its MAC address."""
    router = made.routers[1]
    cidrs = {ident: router.allocate(ident) for ident in (secrets.token_hex(32) for _ in range(_ADDRESSES))}
    for ident, cidr in cidrs.items():
        router.add_name(f"{ident[:12]}.weave.local", ident, cidr.partition("/")[0])
    numbers = range(_FIRST_CONTAINER, _FIRST_CONTAINER + _CONTAINERS)
    for number, cidr in zip(numbers, cidrs.values(), strict=False):
        container = made.underlay.container(number)
        plug(router.host.namespace, container, number, [cidr], offload=True)
        assert ping(container, target, count=1), f"no answer to {cidr}"
    made.routers[3].stop()
    made.start(3, [1, 2])
    made.await_links(mesh_links(3))
    for number in numbers:
        run("ip", "-n", made.underlay.container(number), "link", "del", "ethwe")
    for ident in cidrs:
        router.demand("DELETE", f"/name/{ident}")
        router.demand("DELETE", f"/ip/{ident}")


def samples(made: Cluster, end: float) -> list[list[int]]:
    """Resident bytes of the busy router and of the bystander, each second until `end`."""
    found = []
    while True:
        found.append([made.routers[number].resident_bytes() for number in (1, 2)])
        if time.monotonic() >= end:
            return found
        time.sleep(min(1.0, max(0.0, end - time.monotonic())))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cycles", type=int, default=60)
    parser.add_argument("--seconds", type=float, default=40.0, help="of each cycle, at least")
    options = parser.parse_args()
    require_root()
    with cluster(ipam=RANGE, dns=True, fastdp=True) as made:
        made.start_all(3)
        made.await_links(mesh_links(3))
        target = made.attach(2).address
        print(f"{'cycles':>6}{'busy router':>32}{'bystander':>32}   (resident, its growth, highest)")
        before: list[float] = []
        recent: deque[list[list[int]]] = deque(maxlen=_CYCLES_SAMPLED)
        for done in range(options.cycles + 1):
            end = time.monotonic() + (options.seconds if done else 0.0)
            if done:
                cycle(made, target)
            recent.append(samples(made, end))
            if done % _CYCLES_PER_ROW == 0 or done == options.cycles:
                routers = list(zip(*(sample for each in recent for sample in each), strict=True))
                sizes = list(map(statistics.median, routers))
                rows = zip(sizes, before or sizes, map(max, routers), strict=True)
                cells = (f"{size / 1e6:11.1f} MB{size / old - 1:+8.1%}{most / 1e6:7.1f} MB" for size, old, most in rows)
                print(f"{done:6}{''.join(cells)}", flush=True)
                before = sizes


if __name__ == "__main__":
    main()
