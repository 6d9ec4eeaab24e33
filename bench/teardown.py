"""Measures what it costs when many containers end together, with and without the flow cache.

    script/bench teardown [--containers N] [--build DIRECTORY]

One `ip -batch` deletes the containers' namespaces. The kernel holds its RTNL lock while it removes their ports, so no
program on the machine can read or change an interface meanwhile. A container that stays queries the router every 20 ms
for a name with one address, and for one with two, whose response depends on the client's networks.
"""

import argparse
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from dnslib import DNSRecord

from lab.net import require_root, run
from lab.router import RANGE, socket_in, wait_until
from tests.clusters import cluster

_NAMES = {"single.weave.local": ("10.32.200.1",), "double.weave.local": ("10.32.200.2", "10.32.200.3")}
_QUERY_INTERVAL_S = 0.02
_TIMEOUT_S = 120.0
# The router's work on the attaches has ended by then, and its work on the removals too.
_SETTLING_S = 6.0


def measure_longest_wait(client: str, server: str, name: str, done: threading.Event) -> float:
    """Query until `done` is set, and return the longest wait for a response in seconds."""
    longest, query = 0.0, DNSRecord.question(name).pack()
    with socket_in(client, socket.SOCK_DGRAM) as sock:
        sock.settimeout(_TIMEOUT_S)
        sock.connect((server, 53))
        while not done.wait(_QUERY_INTERVAL_S):
            began = time.monotonic()
            sock.send(query)
            response = sock.recv(512)
            longest = max(longest, time.monotonic() - began)
            assert DNSRecord.parse(response).rr, f"{name} has no address"
    return longest


def measure_teardown(count: int, flow_cache: str, build: Path | None) -> tuple[float, float]:
    """Return the seconds that the removal took for each port, and the longest wait for a DNS response."""
    with cluster(ipam=RANGE, dns=True, fastdp=True) as lab, ThreadPoolExecutor(len(_NAMES)) as threads:
        router = lab.start(1, [], f"--flow-cache={flow_cache}", build=build)
        client, server = lab.attach(1).namespace, router.await_dns_address()
        for name, addresses in _NAMES.items():
            for address in addresses:
                router.add_name(name, "weave:extern", address)

        def await_cached(ports: int) -> None:
            if flow_cache != "off":
                wait_until("ports are cached", lambda: len(router.report()["FlowCache"]["Ports"]) == ports, _TIMEOUT_S)

        def has_removed_ports() -> bool:
            return run("ip", "-n", router.host.namespace, "-brief", "link").count("\nvethwepl") == 1

        await_cached(1)
        containers = list(threads.map(lambda number: lab.attach(1, container=number).namespace, range(2, count + 2)))
        await_cached(count + 1)
        done = threading.Event()
        time.sleep(_SETTLING_S)
        waits = [threads.submit(measure_longest_wait, client, server, name, done) for name in _NAMES]
        try:
            time.sleep(1)
            began = time.monotonic()
            run("ip", "-batch", "-", stdin="".join(f"netns delete {name}\n" for name in containers))
            wait_until("the ports are removed", has_removed_ports, _TIMEOUT_S, 0.02)
            # A port leaves the list before the kernel has finished with it. Any change waits for the lock.
            run("ip", "-n", client, "link", "set", "lo", "up")
            seconds = time.monotonic() - began
            time.sleep(_SETTLING_S)
        finally:
            done.set()
        return seconds / count, max(wait.result() for wait in waits)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--containers", type=int, default=250)
    parser.add_argument("--build", type=Path, help="run the router of another checkout")
    options = parser.parse_args()
    require_root()
    print(f"{'flow cache':12}{'removal of a port, ms':>24}{'longest DNS wait, s':>24}")
    for flow_cache in ("off", "auto"):
        removal, wait = measure_teardown(options.containers, flow_cache, options.build)
        print(f"{flow_cache:12}{removal * 1000:24.1f}{wait:24.3f}", flush=True)


if __name__ == "__main__":
    main()
