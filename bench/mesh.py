"""Measures the control plane of a full mesh with many routers in one process; `bench.scale` has larger ones.

    python -m bench.mesh                     N = 20, 50, 100 and 200
    python -m bench.mesh --nodes 200         one size

Routers run on virtual time over in-memory streams, so nothing waits, and CPU time is that of the routers and the
simulated streams. Each node is given the first one and discovers the others. The reference figures are those of Weave
Net 2.8's mesh library in one process on two cores: N = 20 converges in 1.3 to 1.7 CPU seconds, N = 50 in 18, and
N = 100 not within 180.
"""

import argparse
import gc
import resource
import time
from collections.abc import Callable

from bench import scale
from tests.mesh.sim import Network

REFERENCE = {20: "1.3-1.7", 50: "18", 100: "> 180"}


def measure_cpu(work: Callable[[], object]) -> float:
    """Return the CPU seconds that `work` takes."""
    started = time.process_time()
    work()
    return time.process_time() - started


def read_peak_rss() -> float:
    """Return the peak RSS of this process, in MB."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024


def measure(count: int, password: bool) -> None:
    """Measure one mesh while it forms, idles and has a link flap, and print the results."""
    before = read_peak_rss()
    network = Network(11)
    # Without the shared cache every router decodes each entry itself, as a real one does.
    network.cache = None
    options: dict[str, object] = {"conn_limit": 0}
    if password:
        options["passwords"] = (b"bench",)
    agreed = True

    def form_mesh() -> None:
        nonlocal agreed
        nodes = [network.add(number, **options) for number in range(1, count + 1)]
        for node in nodes[1:]:
            node.connect(nodes[:1])
        agreed = network.clock.run(120, network.agree, check=1.0)

    formed = measure_cpu(form_mesh)
    converged_at = network.clock.now()
    settled = measure_cpu(lambda: network.clock.run(20))
    sent = network.bytes
    idle = measure_cpu(lambda: network.clock.run(60))
    idle_bytes = network.bytes - sent
    links = sum(len(node.router.connections) for node in network.nodes.values()) // 2
    sent = network.bytes
    node = network.nodes[count // 2]
    victim = next(iter(node.router.connections.values()))
    start = network.clock.now()

    def flap_link() -> None:
        victim.close(Exception("flap"))
        network.clock.run(1.5)
        network.clock.run(30, network.agree)

    flapped = measure_cpu(flap_link)
    healed = network.clock.now() - start
    gc.collect()
    name = f"N = {count}" + (", encrypted" if password else "")
    print(f"{name}: {links} links, {'agreed' if agreed else 'NOT AGREED'} after {converged_at:.1f} virtual s")
    reference = REFERENCE.get(count, "-")
    print(f"  start to agreement    {formed:8.2f} CPU s   (2.8: {reference})")
    print(f"  settling, 20 s        {settled:8.2f} CPU s")
    print(f"  idle minute           {idle:8.2f} CPU s   {idle_bytes / count / 1e3:8.1f} kB a router")
    print(f"  one link flap         {flapped:8.2f} CPU s   agreed again after {healed:.1f} virtual s")
    print(f"  memory                {(read_peak_rss() - before) / count:8.2f} MB a router (peak, simulation included)")


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench mesh", description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--nodes", type=int, action="append", help="a number of routers (repeatable)")
    parser.add_argument("--degree", type=int, help="limit the number of neighbours; runs bench scale instead")
    parser.add_argument("--password", action="store_true", help="encrypt the control connections")
    options = parser.parse_args()
    for count in options.nodes or [20, 50, 100, 200]:
        if options.degree:
            scale.measure(count, options.degree, modelled=False)
        else:
            measure(count, options.password)


if __name__ == "__main__":
    main()
