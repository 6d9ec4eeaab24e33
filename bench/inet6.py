"""Measures TCP between two containers over IPv6 beside the same over IPv4, in interleaved rounds.

    python -m bench.inet6 [--rounds N] [--seconds S] [--only fastdp]

Both addresses belong to one interface, so all else is equal. Hosts are namespaces, the underlay is veth, and all share
the machine's cores. Single streams therefore vary by 10 %, and many rounds are more informative than long ones. The
table shows the means, their ratio, and the standard error of the ratio.
"""

import argparse
import statistics

from bench import flows
from lab.net import require_root
from lab.router import RANGE, wait_until
from tests.clusters import cluster, mesh_links


def measure(path: str, password: str | None, rounds: int, seconds: float) -> None:
    """Print the row of one data path."""
    with cluster(ipam=RANGE, fastdp=path == "fastdp") as lab:
        lab.start_all(2, "--ipalloc-range6", "auto", password=password)
        lab.await_links(mesh_links(2))
        lab.await_routes()
        router = lab.routers[1]
        wait_until(path, lambda: path in router.get("/status/connections"), 30)
        client, server = lab.attach(1), lab.attach(2)
        # Each family is the first in half of the rounds.
        order = [address for number in range(rounds) for address in server.addresses[:: -1 if number % 2 else 1]]
        rates = flows.measure_short_streams((client.namespace, server.namespace), order, seconds)
    mbits = [[rate * 8e-6 for to, rate in zip(order, rates, strict=True) if to == ip] for ip in server.addresses]
    mean4, mean6 = map(statistics.fmean, mbits)
    differences = [rate6 / mean6 - rate4 / mean4 for rate4, rate6 in zip(*mbits, strict=True)]
    error = mean6 / mean4 * statistics.stdev(differences) / len(differences) ** 0.5
    name = f"{path}, encrypted" if password else path
    print(f"{name:20}{mean4:10.0f}{mean6:10.0f}{mean6 / mean4:9.3f} +- {error:.3f}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=300, help="at least 2")
    parser.add_argument("--seconds", type=float, default=0.1, help="duration of each stream")
    parser.add_argument("--only", choices=("fastdp", "sleeve"))
    options = parser.parse_args()
    require_root()
    print(f"{'TCP Mbit/s':20}{'IPv4':>10}{'IPv6':>10}{'ratio':>9}")
    for path, password in (("fastdp", None), ("sleeve", None), ("sleeve", "bench")):
        if options.only in (None, path):
            measure(path, password, options.rounds, options.seconds)


if __name__ == "__main__":
    main()
