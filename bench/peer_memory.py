"""Measures the memory that a router needs for each peer that it knows, in a mesh of router processes that grows.

    script/bench peer_memory [--nodes N] [--degree D]

The mesh starts with a few routers more than the degree, then the rest join. One router traces its Python objects
(`tracemalloc`). The process size, which includes the allocators' reserves, is the median of the other early routers.
"""

import argparse
import os
import signal
import statistics
import time
from functools import partial

from bench.cluster import build_flags, has_converged, run_routers, settling_time_s
from lab.net import require_root
from lab.router import Router, wait_until

_TRACER = """
import gc, pathlib, signal, tracemalloc

def write(number, frame):
    gc.collect()
    pathlib.Path("traced.new").write_text(str(tracemalloc.get_traced_memory()[0]))
    pathlib.Path("traced.new").rename("traced")

tracemalloc.start()
signal.signal(signal.SIGUSR2, write)
"""


def restart_traced(router: Router, degree: int) -> None:
    """Restart a router with tracemalloc enabled."""
    router.stop()
    router.build = router.directory / "tracer"
    router.build.mkdir()
    (router.build / "sitecustomize.py").write_text(_TRACER)
    router.start([], *build_flags(degree))
    wait_until("the traced router answers", router.is_responding, 60)


def read_traced_bytes(router: Router) -> int:
    result = router.directory / "traced"
    result.unlink(missing_ok=True)
    os.kill(router.pid, signal.SIGUSR2)
    wait_until("the traced router reports its size", lambda: router.is_responding() and result.exists(), 60)
    return int(result.read_text())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=300)
    parser.add_argument("--degree", type=int, default=16)
    options = parser.parse_args()
    require_root()
    initial_count, sizes = options.degree + 4, []
    with run_routers(options.nodes, None, options.degree) as routers:
        hub, traced = routers[:2]
        restart_traced(traced, options.degree)
        for joined, count in ((1, initial_count), (initial_count, options.nodes)):
            for router in routers[joined:count]:
                router.post("/connect", f"peer={hub.host.address}")
            converged = partial(has_converged, routers[:count], options.degree)
            wait_until(f"{count} routers agree", converged, 300, interval=2.0)
            time.sleep(settling_time_s(count))
            untraced = routers[2:initial_count]
            sizes.append((read_traced_bytes(traced), statistics.median(router.resident_bytes() for router in untraced)))
    print(f"from {initial_count} to {options.nodes} routers of degree {options.degree}")
    for what, before, after in zip(("objects", "process"), *sizes, strict=True):
        per_peer = (after - before) / (options.nodes - initial_count)
        print(f"  {what}: {before / 1e6:.1f} to {after / 1e6:.1f} MB, {per_peer / 1e3:.1f} KB for each further peer")


if __name__ == "__main__":
    main()
