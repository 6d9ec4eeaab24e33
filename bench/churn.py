"""Measures the routers' memory while containers, addresses and names come and go.

    script/bench churn [--cycles N] [--seconds S]

In each cycle 25 containers, 300 addresses and 300 names come and go on the first of three hosts, and the third one's
router restarts. The second is a bystander. Every router keeps a removed name for 30 minutes, as Weave Net does, so
memory can level off only in a longer run: the default takes 40 minutes.
"""

import argparse
import secrets
import time

from lab.net import plug, require_root, run
from lab.router import RANGE
from lab.traffic import ping
from tests.clusters import Cluster, cluster, mesh_links

_CONTAINERS, _ADDRESSES = 25, 300
_FIRST_CONTAINER = 100
_CYCLES_PER_ROW = 10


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
        print(f"{'cycles':>6}{'busy router':>22}{'bystander':>22}   (resident, and growth since the row above)")
        before: list[int] = []
        for done in range(options.cycles + 1):
            if done:
                end = time.monotonic() + options.seconds
                cycle(made, target)
                time.sleep(max(0.0, end - time.monotonic()))
            if done % _CYCLES_PER_ROW == 0 or done == options.cycles:
                sizes = [made.routers[number].resident_bytes() for number in (1, 2)]
                pairs = zip(sizes, before or sizes, strict=True)
                cells = "".join(f"{size / 1e6:11.1f} MB{size / old - 1:+8.1%}" for size, old in pairs)
                print(f"{done:6}{cells}", flush=True)
                before = sizes


if __name__ == "__main__":
    main()
