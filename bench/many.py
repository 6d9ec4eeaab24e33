"""Measures sleeve with 8 peers and 64 flows at once, beside a single flow: total rate and fairness."""

import os
import statistics
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench import flows
from bench.tunnels import Tunnel, add_router, attach_endpoint
from lab.net import Underlay
from lab.router import wait_until
from lab.traffic import ping

PEERS, STREAMS = 8, 8


def measure(tag: str, directory: Path, rounds: int, seconds: float) -> None:
    """Measure one host that sends to eight peers, and print the results."""
    tunnel = Tunnel("ours", Underlay(f"{tag}m"), ("", ""), "")
    try:
        for number in range(1, PEERS + 2):
            add_router(tunnel, number, directory, None, "bench", "", [1] if number > 1 else [])
        for router in tunnel.routers:
            wait_until("the router answers", router.is_responding, 60)
        ready = "connections of the first host"
        wait_until(ready, lambda: len(tunnel.routers[0].list_established_peers()) == PEERS, 60)
        ends = [attach_endpoint(router) for router in tunnel.routers]
        for number in range(2, PEERS + 2):
            address = f"10.32.0.{number}"
            wait_until("a ping", lambda to=address: ping(ends[0], to), 60)  # type: ignore[misc]
        shares, fairnesses = [], []
        for number in range(rounds):
            share, fairness = _measure_round(ends, seconds)
            shares.append(share)
            fairnesses.append(fairness)
            load = os.getloadavg()[0]
            print(f"round {number + 1}: {share:.2f} of one flow, least flow {fairness:.2f} of its fair share, "
                  f"load average {load:.1f}", flush=True)  # fmt: skip
        print(f"\nmedians: {statistics.median(shares):.2f} and {statistics.median(fairnesses):.2f}")
    finally:
        tunnel.close()


def _measure_round(ends: list[str], seconds: float) -> tuple[float, float]:
    """Return the total rate of 64 flows relative to a single flow, and the slowest flow relative to a fair share.

    Flows that start together need seconds to converge, so they run four times as long as the single flow.
    """
    *stream_bytes, elapsed = flows.measure_tcp((ends[0], ends[1]), "10.32.0.2", seconds)
    single = sum(stream_bytes) / elapsed
    with ThreadPoolExecutor(PEERS) as pool:
        futures = [
            pool.submit(flows.measure_tcp, (ends[0], end), f"10.32.0.{number}", 4 * seconds, STREAMS, 5300 + number)
            for number, end in enumerate(ends[1:], 2)
        ]
        results = [future.result() for future in futures]
    flow_bytes = [stream for *streams, _ in results for stream in streams]
    rate = sum(sum(streams) / elapsed for *streams, elapsed in results)
    return rate / single, min(flow_bytes) / (sum(flow_bytes) / len(flow_bytes))
