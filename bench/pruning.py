"""Measures ARP suppression and multicast pruning, and how soon a new group member and a moved address are reached.

    [WEAVE_NET_ROUTER=...] script/bench pruning [--hosts N] [--rounds N]

The mesh is full, with a container on each host. "Copies" are the packets with a marked payload that leave the first
host. An address is moved with `ip address` only, while a container that has it in its ARP cache sends to it every 5 ms.
"""

import argparse
import contextlib
import os
import select
import socket
import statistics
import time
from collections.abc import Callable, Iterator

from lab.net import require_root, run
from lab.router import socket_in
from tests.clusters import Cluster, cluster, mesh_links
from tests.e2e.multicast import member
from tests.e2e.neighbours import change, forget

_PORT = 5010
_ETH_P_ALL = 3
_TIMEOUT_S = 90.0
# The time for gossip to spread, and for the routers' first scan of their containers.
_SETTLE_S = 6.0


@contextlib.contextmanager
def capture_packets(lab: Cluster, mark: bytes) -> Iterator[list[bytes]]:
    """Capture the UDP packets with this payload that the first host sends or receives within the `with` block."""
    packets: list[bytes] = []
    with socket_in(lab.routers[1].host.namespace, socket.SOCK_RAW, socket.AF_PACKET) as sniffer:
        sniffer.bind(("eth0", _ETH_P_ALL))
        yield packets
        time.sleep(0.3)
        while select.select([sniffer], [], [], 0)[0]:
            packet = sniffer.recv(65536)
            if packet[23] == socket.IPPROTO_UDP and mark in packet[42:]:
                packets.append(packet)


def time_first_datagram(sender: socket.socket, address: str, receiver: socket.socket, started: float) -> float:
    """Send until a datagram arrives, and return the seconds since `started`."""
    while not select.select([receiver], [], [], 0.005)[0] and time.monotonic() < started + _TIMEOUT_S:
        sender.sendto(b"anybody?", (address, _PORT))
    return time.monotonic() - started


def count_arp_copies(lab: Cluster, containers: dict[int, str], sender: socket.socket, round_: int) -> float:
    address = f"10.32.1.{round_}"
    change(containers[2], "add", address)
    time.sleep(0.5)
    forget(containers[1])
    # An ARP request ends with the target MAC address, which is zero, and the target IP address.
    with capture_packets(lab, bytes(6) + socket.inet_aton(address)) as packets:
        sender.sendto(b"hello", (address, _PORT))
    return len(packets)


def count_multicast_copies(lab: Cluster, containers: dict[int, str], sender: socket.socket, round_: int) -> float:
    group = f"239.7.1.{round_}"
    with member(containers[2], group), member(containers[3], group):
        time.sleep(0.5)
        with capture_packets(lab, b"for members") as packets:
            sender.sendto(b"for members", (group, _PORT))
    return len(packets)


def time_join(lab: Cluster, containers: dict[int, str], sender: socket.socket, round_: int) -> float:
    group, started = f"239.7.2.{round_}", time.monotonic()
    with member(containers[2], group) as receiver:
        return 1000 * time_first_datagram(sender, group, receiver, started)


def time_move(lab: Cluster, containers: dict[int, str], sender: socket.socket, round_: int) -> float:
    address, seconds = f"10.32.2.{round_}", 0.0
    for container in (containers[2], containers[3]):
        with socket_in(container, socket.SOCK_DGRAM) as receiver:
            receiver.bind(("", _PORT))
            started = time.monotonic()
            change(container, "add", address)
            seconds = time_first_datagram(sender, address, receiver, started)
            time.sleep(0.5)
        change(container, "del", address)
    return 1000 * seconds


FIGURES: dict[str, Callable[[Cluster, dict[int, str], socket.socket, int], float]] = {
    "copies of an ARP request": count_arp_copies,
    "copies for two members": count_multicast_copies,
    "join to first packet, ms": time_join,
    "move to first packet, ms": time_move,
}


def measure(hosts: int, rounds: int, *, fastdp: bool, foreign: str = "") -> dict[str, list[float]]:
    with cluster(range(1, hosts + 1) if foreign else (), foreign, fastdp=fastdp) as lab:
        lab.start_all(hosts)
        lab.await_links(mesh_links(hosts))
        containers = {number: lab.container(number) for number in lab.routers}
        lab.await_routes()
        # Both routers' `weave attach` sets these, but the lab attaches containers to Weave Net without it.
        for setting in ("base_reachable_time_ms=5000", "delay_first_probe_time=2", "ucast_solicit=1"):
            run("ip", "netns", "exec", containers[1], "sysctl", "-qw", f"net.ipv4.neigh.ethwe.{setting}")
        time.sleep(_SETTLE_S)
        with socket_in(containers[1], socket.SOCK_DGRAM) as sender:
            return {
                name: [figure(lab, containers, sender, round_) for round_ in range(1, rounds + 1)]
                for name, figure in FIGURES.items()
            }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hosts", type=int, default=8)
    parser.add_argument("--rounds", type=int, default=10)
    options = parser.parse_args()
    require_root()
    size = options.hosts, options.rounds
    results = {"kernel": measure(*size, fastdp=True), "sleeve": measure(*size, fastdp=False)}
    if weave_net := os.environ.get("WEAVE_NET_ROUTER"):
        results["2.8, sleeve"] = measure(*size, fastdp=False, foreign=weave_net)
    print(f"{options.hosts} hosts, {len(os.sched_getaffinity(0))} processors; median and worst")
    print(" " * 26 + "".join(f"{kind:>16}" for kind in results) + "  sleeve/2.8" * bool(weave_net))
    for name in FIGURES:
        medians = [statistics.median(figures[name]) for figures in results.values()]
        cells = (f"{statistics.median(figures[name]):9.0f}{max(figures[name]):7.0f}" for figures in results.values())
        print(f"{name:26}{''.join(cells)}" + (f"{medians[1] / medians[2]:12.2f}" if weave_net else ""))


if __name__ == "__main__":
    main()
