"""Measures sleeve beside other tunnels in interleaved rounds: TCP, floods of small datagrams, echoes, CPU time.

    python -m bench.sleeve                  weave_py, encrypted, against raw veth
    python -m bench.sleeve --fallback       also weave_py without the C extension
    python -m bench.sleeve --many           8 peers and 64 flows at once instead
    WEAVE_NET_ROUTER=... NEBULA=... WIREGUARD_GO=... python -m bench.sleeve      also the programs at these paths

Hosts, containers, tunnels and traffic generators share the machine's cores. The underlay is veth, which passes GSO
packets unsegmented. CPU is the user and system time of the tunnel's processes at both ends. nebula and wireguard-go
connect hosts, not containers, so they are compared with "ours host", which has no extra bridge port and veth pair. The
table shows medians, then the median and range of the ratios of each round.
"""

import argparse
import os
import statistics
import tempfile
from collections.abc import Callable
from pathlib import Path

from bench import flows, many
from bench.tunnels import Tunnel, create_mesh, create_nebula, create_raw, create_wireguard
from lab.net import LabError, Underlay, require_root

_PASSWORD = "bench"
METRICS = ("TCP Mbit/s", "CPU s/GB", "64 B kpps", "CPU us/packet", "echo us")


def measure(tunnel: Tunnel, seconds: float) -> None:
    """Measure one round of one tunnel."""
    before = tunnel.cpu_seconds()
    *stream_bytes, elapsed = flows.measure_tcp(tunnel.ends, tunnel.address, seconds)
    tunnel.record("TCP Mbit/s", sum(stream_bytes) * 8 / elapsed / 1e6)
    if tunnel.has_processes:
        tunnel.record("CPU s/GB", (tunnel.cpu_seconds() - before) / max(sum(stream_bytes) / 1e9, 1e-9))
    before = tunnel.cpu_seconds()
    number, elapsed = flows.measure_flood(tunnel.ends, tunnel.address, seconds / 2)
    tunnel.record("64 B kpps", number / max(elapsed, 1e-9) / 1e3)
    if tunnel.has_processes:
        tunnel.record("CPU us/packet", (tunnel.cpu_seconds() - before) / max(number, 1) * 1e6)
    tunnel.record("echo us", flows.measure_echo(tunnel.ends, tunnel.address, seconds / 2))


def print_table(tunnels: list[Tunnel]) -> None:
    """Print the medians, and the ratios of weave_py's tunnels to the others."""
    print(f"\n{'':14}" + "".join(f"{tunnel.name:>14}" for tunnel in tunnels))
    for metric in METRICS:
        values = (tunnel.figures.get(metric) for tunnel in tunnels)
        cells = (f"{statistics.median(samples):14.1f}" if samples else f"{'-':>14}" for samples in values)
        print(f"{metric:14}" + "".join(cells))
    for ours in (tunnel for tunnel in tunnels if tunnel.name.startswith("ours")):
        for other in tunnels:
            if other.name.startswith("ours") or (other.name == "2.8") == (ours.name == "ours host"):
                continue
            print(f"\n{ours.name} / {other.name}")
            for metric in METRICS:
                if metric in ours.figures and metric in other.figures:
                    pairs = zip(ours.figures[metric], other.figures[metric], strict=True)
                    ratios = [mine / theirs for mine, theirs in pairs if theirs]
                    print(f"  {metric:14}{statistics.median(ratios):8.3f}   ({min(ratios):.3f} to {max(ratios):.3f})")


def list_factories(tag: str, directory: Path, options: argparse.Namespace) -> list[Callable[[], Tunnel]]:
    """Return a function for each tunnel to measure, which creates it."""
    password = None if options.plain else _PASSWORD
    router, neb, wg = (os.environ.get(name) for name in ("WEAVE_NET_ROUTER", "NEBULA", "WIREGUARD_GO"))
    factories: list[Callable[[], Tunnel]] = [
        lambda: create_mesh(f"{tag}a", "ours", directory, password=password),
        lambda: create_raw(f"{tag}b"),
    ]
    if router:
        factories.append(lambda: create_mesh(f"{tag}c", "2.8", directory, foreign=router, password=password))
    if options.fallback:
        factories.append(
            lambda: create_mesh(f"{tag}d", "ours plain", directory, password=password, implementation="python")
        )
    if neb or wg:
        factories.append(lambda: create_mesh(f"{tag}e", "ours host", directory, password=password, from_host=True))
    if neb:
        factories.append(lambda: create_nebula(f"{tag}f", directory, neb))
    if wg:
        factories.append(lambda: create_wireguard(f"{tag}g", directory, wg))
    return factories


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench sleeve", description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=4.0, help="length of a TCP run; floods and echoes take half")
    parser.add_argument("--plain", action="store_true", help="no password")
    parser.add_argument("--fallback", action="store_true", help="also measure without the C extension")
    parser.add_argument("--many", action="store_true", help="8 peers and 64 flows")
    options = parser.parse_args()
    require_root()
    tag = f"ws{os.getpid()}"
    tunnels: list[Tunnel] = []
    with tempfile.TemporaryDirectory(prefix="weave-bench-") as name:
        try:
            if options.many:
                many.measure(tag, Path(name), options.rounds, options.seconds)
                return
            tunnels += [make() for make in list_factories(tag, Path(name), options)]
            for number in range(options.rounds):
                for tunnel in tunnels:
                    measure(tunnel, options.seconds)
                load = os.getloadavg()[0]
                print(f"round {number + 1} of {options.rounds} done, load average {load:.1f}", flush=True)
        except LabError as error:
            raise SystemExit(f"bench sleeve: {error}") from error
        finally:
            for tunnel in tunnels:
                tunnel.close()
            for suffix in "abcdefgm":
                Underlay(f"{tag}{suffix}").remove()
    print_table(tunnels)


if __name__ == "__main__":
    main()
