"""Measures the kernel's data path beside a plain VXLAN port on a bridge, in interleaved rounds.

    python -m bench.fastdp [--rounds N] [--seconds S] [--netfilter on|off] [--bypass]

Hosts and containers are namespaces, the underlay is veth, everybody shares the machine's cores. "wired" is what the
kernel does without any program: a bridge, a VXLAN device of one identifier, one address to flood to. Ours has the
packet rules that our router makes, one of which keeps VXLAN from being tracked as connections; wired has none. With
`--netfilter on` bridged frames of both pass iptables too, and connections are tracked. With `--bypass` our containers
pass by the bridge. The table shows medians, then medians and ranges of the ratios of each round. On a busy machine
figures of time mean little: in a virtual machine that counts instructions they repeat.
"""

import argparse
import os
import statistics
import tempfile
from collections.abc import Callable
from pathlib import Path

from bench import flows
from bench.tunnels import Tunnel, sleeve
from lab.net import Underlay, inside, require_root, run
from lab.router import wait_until
from lab.traffic import ping
from weave_py.host.bridge import bypass

WHATS = ("TCP Mbit/s", "64 B kpps", "echo us")
_MTU = "1376"
_ELSEWHERE = ("-s", "10.99.77.0/24")


def wired(prefix: str) -> Tunnel:
    """Two hosts, each with a container on a bridge with a VXLAN port."""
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


def ours(prefix: str, directory: Path) -> Tunnel:
    """Two routers that carry frames in the kernel."""
    made = sleeve(prefix, "ours", directory, fastdp=True)
    wait_until("fastdp", lambda: all("fastdp" in router.get("/status/connections") for router in made.routers), 30)
    return made


def past_the_bridge(tunnel: Tunnel) -> Tunnel:
    """The same, whose containers pass by the bridge."""
    for router in tunnel.routers:
        host = router.host
        run("ip", "-n", host.namespace, "link", "set", f"vethwepl{host.number}", "alias", bypass.MARK)
        router.post("/bypass")
    return tunnel


def measure(tunnel: Tunnel, seconds: float) -> None:
    """One round."""
    *carried, took = flows.tcp(tunnel.ends, tunnel.address, seconds)
    tunnel.note("TCP Mbit/s", sum(carried) * 8 / took / 1e6)
    number, took = flows.flood(tunnel.ends, tunnel.address, seconds / 2)
    tunnel.note("64 B kpps", number / max(took, 1e-9) / 1e3)
    tunnel.note("echo us", flows.echo(tunnel.ends, tunnel.address, seconds / 2))


def set_netfilter(tunnel: Tunnel, *, on: bool) -> None:
    """Whether what the bridges forward passes iptables; with rules that make it track connections.

    Off comes first: whoever has been asked for a rule tracks connections from then on, those between the hosts too.
    """
    for host in tunnel.underlay.hosts.values():
        command = inside(host.namespace, "sh", "-c", f"echo {int(on)} > /proc/sys/net/bridge/bridge-nf-call-iptables")
        run(*command)
        if on:
            run(*inside(host.namespace, "iptables", "-t", "nat", "-A", "POSTROUTING", *_ELSEWHERE, "-j", "MASQUERADE"))
            run(*inside(host.namespace, "iptables", "-A", "FORWARD", *_ELSEWHERE, "-j", "DROP"))


def show(tunnels: list[Tunnel]) -> None:
    """Medians, and ratios of the first to the second."""
    print(f"{'':12}" + "".join(f"{tunnel.name:>10}" for tunnel in tunnels) + "     ratio")
    for what in WHATS:
        values = [tunnel.figures[what] for tunnel in tunnels]
        ratios = [mine / theirs for mine, theirs in zip(*values, strict=True) if theirs]
        medians = "".join(f"{statistics.median(got):10.1f}" for got in values)
        print(f"{what:12}{medians}{statistics.median(ratios):10.3f}   ({min(ratios):.3f} to {max(ratios):.3f})")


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
        makers: list[Callable[[], Tunnel]] = [lambda: ours(f"{tag}a", Path(directory)), lambda: wired(f"{tag}b")]
        try:
            for make in makers:
                tunnels.append(make())
            if options.bypass:
                past_the_bridge(tunnels[0])
            for tunnel in tunnels:
                set_netfilter(tunnel, on=options.netfilter == "on")
            for _ in range(options.rounds):
                for tunnel in tunnels:
                    measure(tunnel, options.seconds)
            show(tunnels)
        finally:
            for tunnel in tunnels:
                tunnel.end()


if __name__ == "__main__":
    main()
