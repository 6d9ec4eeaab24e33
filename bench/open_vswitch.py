"""Compares the fast data path with Weave Net 2.8's Open vSwitch and with a plain VXLAN port, with and without ESP.

weave_py is measured twice: through the bridge, and with the bridge bypass.

    WEAVE_NET_ROUTER=/path/to/weaver WEAVE_GUEST_ACCEL=icount script/test-guest bench open_vswitch [--rounds N]

In that virtual machine the clock counts the instructions of a single processor, so the figures show the cost of a
packet and repeat within 2 %, but ignore caches. Without WEAVE_NET_ROUTER the only reference is the plain VXLAN port
("wired"). Packets have 64 bytes. "netfilter" means that the bridge calls iptables, with a MASQUERADE rule and a rule in
FORWARD. Without it only the routers' own rules apply, and "wired" has none. Weave Net is measured last, because the
Open vSwitch module, which only it needs, enables conntrack in every namespace.
"""

import argparse
import os
import statistics
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from bench import flows
from bench.tunnels import Tunnel, create_mesh
from lab.net import Underlay, inside, require_root, run
from lab.router import Router, wait_until
from lab.traffic import ping
from weave_py.router.bridge import bypass

METRICS = ("64 B kpps", "TCP Mbit/s", "echo us")
_FLOOD_S, _TCP_S, _ECHO_S = 0.2, 1.0, 0.2
_WIRED, _WEAVE_NET = "wired", "Weave Net 2.8"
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


def enable_bypass(tunnel: Tunnel) -> Tunnel:
    """Make the containers of a tunnel bypass the bridge."""
    for router in tunnel.routers:
        host = router.host
        run("ip", "-n", host.namespace, "link", "set", f"vethwepl{host.number}", "alias", bypass.MARK)
        router.post("/bypass")
    return tunnel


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


def make_factory(name: str, directory: Path, foreign: str | None, password: str | None) -> Callable[[str], Tunnel]:
    """Return a function that starts two routers with a fastdp link, given the prefix of their namespaces."""

    def make(prefix: str) -> Tunnel:
        tunnel = create_mesh(prefix, name, directory, foreign=foreign, password=password, fastdp=True)
        wait_until("fastdp", lambda: all(map(_uses_fastdp, tunnel.routers)), 120)
        return tunnel

    return make


def _with_bypass(make: Callable[[str], Tunnel]) -> Callable[[str], Tunnel]:
    return lambda prefix: enable_bypass(make(prefix))


def _uses_fastdp(router: Router) -> bool:
    return "established" in (text := router.get("/status/connections")) and "fastdp" in text


def measure(tunnel: Tunnel) -> dict[str, float]:
    """Measure one round."""
    number, elapsed = flows.measure_flood(tunnel.ends, tunnel.address, _FLOOD_S)
    *stream_bytes, seconds = flows.measure_tcp(tunnel.ends, tunnel.address, _TCP_S)
    return {
        "64 B kpps": number / max(elapsed, 1e-9) / 1e3,
        "TCP Mbit/s": sum(stream_bytes) * 8 / seconds / 1e6,
        "echo us": flows.measure_echo(tunnel.ends, tunnel.address, _ECHO_S),
    }


def print_row(name: str, figures: dict[str, list[float]], base: dict[str, list[float]] | None) -> None:
    """Print the medians, and their ratios to `base`, which is Weave Net 2.8 or the plain VXLAN port."""
    cells = []
    for metric in METRICS:
        median = statistics.median(figures[metric])
        ratio = f" ({median / statistics.median(base[metric]):.3f})" if base else ""
        spread = (max(figures[metric]) - min(figures[metric])) / median * 100
        cells.append(f"{metric} {median:9.2f}{ratio} ±{spread / 2:.1f} %")
    print(f"{name:40}" + "   ".join(cells), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--only", default="", help="clear or encrypted")
    options = parser.parse_args()
    require_root()
    weave_net = os.environ.get("WEAVE_NET_ROUTER", "")
    with tempfile.TemporaryDirectory(prefix="weave-bench-") as name:
        directory = Path(name)
        for password in (None, "secret"):
            kind = "encrypted" if password else "clear"
            if options.only not in ("", kind):
                continue
            ours = make_factory("ours", directory / f"o{kind}", None, password)
            makers = [("ours", ours), ("ours, bypass", _with_bypass(ours))]
            if not password:
                makers.insert(0, (_WIRED, create_wired))
            if weave_net:
                make_weave_net = make_factory("real", directory / f"r{kind}", weave_net, password)
                makers.append((_WEAVE_NET, _with_module(make_weave_net)))
            _compare_tunnels(kind, makers, options.rounds)
            run("modprobe", "-r", "openvswitch", check=False)


def _with_module(make: Callable[[str], Tunnel]) -> Callable[[str], Tunnel]:
    def load_and_make(prefix: str) -> Tunnel:
        run("modprobe", "openvswitch")
        return make(prefix)

    return load_and_make


def _compare_tunnels(kind: str, makers: list[tuple[str, Callable[[str], Tunnel]]], rounds: int) -> None:
    """Measure the tunnels one at a time, so that none disturbs the next, then compare weave_py with the others."""
    results: dict[tuple[str, bool], dict[str, list[float]]] = {}
    for number, (name, make) in enumerate(makers):
        tunnel = make(f"ov{os.getpid()}{kind[0]}{number}")
        try:
            for netfilter in (False, True):
                set_netfilter(tunnel, on=netfilter)
                measured = [measure(tunnel) for _ in range(rounds)]
                results[name, netfilter] = {metric: [round_[metric] for round_ in measured] for metric in METRICS}
                print_row(_format_label(kind, name, netfilter), results[name, netfilter], None)
        finally:
            tunnel.close()
            sys.stdout.flush()
    others = [name for name, _ in makers if name in (_WIRED, _WEAVE_NET)]
    for (name, netfilter), figures in results.items():
        if name not in others:
            print(_format_label(kind, name, netfilter))
            for other in others:
                print_row(f"    beside {other}", figures, results[other, netfilter])


def _format_label(kind: str, name: str, netfilter: bool) -> str:
    return f"{kind}, netfilter {'on' if netfilter else 'off'}: {name}"


if __name__ == "__main__":
    main()
