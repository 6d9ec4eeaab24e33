"""Measures the kernel's data path beside a plain VXLAN port on a bridge, in interleaved rounds.

    python -m bench.fastdp [--rounds N] [--seconds S] [--netfilter on|off] [--bypass]

Hosts and containers are namespaces, the underlay is veth, and all share the machine's cores. "wired" is the baseline
without eBPF: a bridge and a VXLAN device with one VNI and one remote VTEP. weave_py has its nftables rules, one of
which exempts VXLAN from conntrack; "wired" has none. With `--netfilter on` the bridged frames of both also pass
iptables, and connections are tracked. With `--bypass` the containers of weave_py bypass the bridge. The table shows
medians, then the median and range of the ratios of each round. Times mean little on a busy machine, but are repeatable
in a virtual machine that counts instructions.
"""

import argparse
import os
import statistics
import tempfile
from pathlib import Path

from bench import flows
from bench.tunnels import Tunnel, create_mesh
from lab.net import Underlay, inside, require_root, run
from lab.router import wait_until
from lab.traffic import ping
from weave_py.host.bridge import bypass

METRICS = ("TCP Mbit/s", "64 B kpps", "echo us")
_MTU = "1376"
_ELSEWHERE = ("-s", "10.99.77.0/24")


def create_wired(prefix: str) -> Tunnel:
    """Create the baseline: two hosts, each with a container on a bridge with a VXLAN port."""
    underlay = Underlay(prefix)
    ends = []
    for number in (1, 2):
        host, other = underlay.host(number), underlay.host(3 - number)
        ip = ("ip", "-n", host.namespace)
        run(*ip, "link", "add", "weave", "mtu", _MTU, "type", "bridge", "forward_delay", "0")
        vxlan = ("vxlan", "id", "42", "dstport", "6784", "remote", other.address, "local", host.address)
        run(*ip, "link", "add", "vx0", "mtu", _MTU, "type", *vxlan, "ttl", "64", "df", "set", "noudpcsum")
        container = underlay.container(number)
        peer = ("peer", "name", "ethwe", "mtu", _MTU, "netns", container)
        run(*ip, "link", "add", "port", "mtu", _MTU, "type", "veth", *peer)
        for link in ("vx0", "port"):
            run(*ip, "link", "set", link, "master", "weave", "up")
        run(*ip, "link", "set", "weave", "up")
        run("ip", "-n", container, "addr", "add", f"10.32.0.{number}/12", "dev", "ethwe")
        run("ip", "-n", container, "link", "set", "ethwe", "up")
        ends.append(container)
    tunnel = Tunnel("wired", underlay, (ends[0], ends[1]), "10.32.0.2")
    wait_until("a ping", lambda: ping(ends[0], tunnel.address), 30)
    return tunnel


def create_fastdp(prefix: str, directory: Path) -> Tunnel:
    """Start two routers that use fastdp."""
    tunnel = create_mesh(prefix, "ours", directory, fastdp=True)
    wait_until("fastdp", lambda: all("fastdp" in router.get("/status/connections") for router in tunnel.routers), 30)
    return tunnel


def enable_bypass(tunnel: Tunnel) -> Tunnel:
    """Make the containers of a tunnel bypass the bridge."""
    for router in tunnel.routers:
        host = router.host
        run("ip", "-n", host.namespace, "link", "set", f"vethwepl{host.number}", "alias", bypass.MARK)
        router.post("/bypass")
    return tunnel


def measure(tunnel: Tunnel, seconds: float) -> None:
    """Measure one round."""
    *stream_bytes, elapsed = flows.measure_tcp(tunnel.ends, tunnel.address, seconds)
    tunnel.record("TCP Mbit/s", sum(stream_bytes) * 8 / elapsed / 1e6)
    number, elapsed = flows.measure_flood(tunnel.ends, tunnel.address, seconds / 2)
    tunnel.record("64 B kpps", number / max(elapsed, 1e-9) / 1e3)
    tunnel.record("echo us", flows.measure_echo(tunnel.ends, tunnel.address, seconds / 2))


def set_netfilter(tunnel: Tunnel, *, on: bool) -> None:
    """Set whether bridged frames pass iptables. Turning it on adds rules that enable conntrack.

    Measure with it off first: once a host has had these rules, it tracks all connections, including those of VXLAN.
    """
    for host in tunnel.underlay.hosts.values():
        command = inside(host.namespace, "sh", "-c", f"echo {int(on)} > /proc/sys/net/bridge/bridge-nf-call-iptables")
        run(*command)
        if on:
            run(*inside(host.namespace, "iptables", "-t", "nat", "-A", "POSTROUTING", *_ELSEWHERE, "-j", "MASQUERADE"))
            run(*inside(host.namespace, "iptables", "-A", "FORWARD", *_ELSEWHERE, "-j", "DROP"))


def print_table(tunnels: list[Tunnel]) -> None:
    """Print the medians, and the ratios of the first tunnel to the second."""
    print(f"{'':12}" + "".join(f"{tunnel.name:>10}" for tunnel in tunnels) + "     ratio")
    for metric in METRICS:
        values = [tunnel.figures[metric] for tunnel in tunnels]
        ratios = [mine / theirs for mine, theirs in zip(*values, strict=True) if theirs]
        medians = "".join(f"{statistics.median(samples):10.1f}" for samples in values)
        print(f"{metric:12}{medians}{statistics.median(ratios):10.3f}   ({min(ratios):.3f} to {max(ratios):.3f})")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=2.0)
    parser.add_argument("--netfilter", choices=("on", "off"), default="on")
    parser.add_argument("--bypass", action="store_true")
    options = parser.parse_args()
    require_root()
    tag = f"bf{os.getpid()}"
    with tempfile.TemporaryDirectory(prefix="weave-bench-") as directory:
        tunnels: list[Tunnel] = []
        try:
            tunnels.append(create_fastdp(f"{tag}a", Path(directory)))
            tunnels.append(create_wired(f"{tag}b"))
            if options.bypass:
                enable_bypass(tunnels[0])
            for tunnel in tunnels:
                set_netfilter(tunnel, on=options.netfilter == "on")
            for _ in range(options.rounds):
                for tunnel in tunnels:
                    measure(tunnel, options.seconds)
            print_table(tunnels)
        finally:
            for tunnel in tunnels:
                tunnel.close()


if __name__ == "__main__":
    main()
