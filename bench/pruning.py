"""Measures which hosts get floods, and how soon a new member and an address that moved are reached.

    [WEAVE_NET_ROUTER=...] script/bench pruning [--hosts N] [--rounds N]

A full mesh with a container on each host. Copies are the packets with a marked content that leave the first host. The
address moves by `ip address` alone, while a container that has it in its cache sends to it every 5 ms.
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
from tests.e2e.test_multicast import member
from tests.e2e.test_neighbours import change, forget

_PORT = 5010
_EVERY_PROTOCOL = 3
_GIVE_UP_S = 90.0
# For gossip, and for the routers' first look at their containers.
_SETTLE_S = 6.0


@contextlib.contextmanager
def leaving(made: Cluster, mark: bytes) -> Iterator[list[bytes]]:
    """The UDP packets with this content that the first host sends or receives meanwhile."""
    packets: list[bytes] = []
    with socket_in(made.routers[1].host.namespace, socket.SOCK_RAW, socket.AF_PACKET) as ear:
        ear.bind(("eth0", _EVERY_PROTOCOL))
        yield packets
        time.sleep(0.3)
        while select.select([ear], [], [], 0)[0]:
            packet = ear.recv(65536)
            if packet[23] == socket.IPPROTO_UDP and mark in packet[42:]:
                packets.append(packet)


def until_heard(sender: socket.socket, address: str, receiver: socket.socket, begun: float) -> float:
    """Seconds from `begun` to the first datagram that arrives."""
    while not select.select([receiver], [], [], 0.005)[0] and time.monotonic() < begun + _GIVE_UP_S:
        sender.sendto(b"anybody?", (address, _PORT))
    return time.monotonic() - begun


def question(made: Cluster, containers: dict[int, str], sender: socket.socket, round_: int) -> float:
    address = f"10.32.1.{round_}"
    change(containers[2], "add", address)
    time.sleep(0.5)
    forget(containers[1])
    # An ARP request ends with the MAC address that it lacks, and the address that it asks for.
    with leaving(made, bytes(6) + socket.inet_aton(address)) as packets:
        sender.sendto(b"hello", (address, _PORT))
    return len(packets)


def copies(made: Cluster, containers: dict[int, str], sender: socket.socket, round_: int) -> float:
    group = f"239.7.1.{round_}"
    with member(containers[2], group), member(containers[3], group):
        time.sleep(0.5)
        with leaving(made, b"for members") as packets:
            sender.sendto(b"for members", (group, _PORT))
    return len(packets)


def join(made: Cluster, containers: dict[int, str], sender: socket.socket, round_: int) -> float:
    group, begun = f"239.7.2.{round_}", time.monotonic()
    with member(containers[2], group) as receiver:
        return 1000 * until_heard(sender, group, receiver, begun)


def move(made: Cluster, containers: dict[int, str], sender: socket.socket, round_: int) -> float:
    address, seconds = f"10.32.2.{round_}", 0.0
    for container in (containers[2], containers[3]):
        with socket_in(container, socket.SOCK_DGRAM) as receiver:
            receiver.bind(("", _PORT))
            begun = time.monotonic()
            change(container, "add", address)
            seconds = until_heard(sender, address, receiver, begun)
            time.sleep(0.5)
        change(container, "del", address)
    return 1000 * seconds


FIGURES: dict[str, Callable[[Cluster, dict[int, str], socket.socket, int], float]] = {
    "copies of an ARP request": question,
    "copies for two members": copies,
    "join to first packet, ms": join,
    "move to first packet, ms": move,
}


def measure(hosts: int, rounds: int, *, fastdp: bool, foreign: str = "") -> dict[str, list[float]]:
    with cluster(range(1, hosts + 1) if foreign else (), foreign, fastdp=fastdp) as made:
        made.start_all(hosts)
        made.await_links(mesh_links(hosts))
        containers = {number: made.container(number) for number in made.routers}
        made.await_routes()
        # What both routers' `weave attach` sets, and the lab's container on Weave Net lacks.
        for setting in ("base_reachable_time_ms=5000", "delay_first_probe_time=2", "ucast_solicit=1"):
            run("ip", "netns", "exec", containers[1], "sysctl", "-qw", f"net.ipv4.neigh.ethwe.{setting}")
        time.sleep(_SETTLE_S)
        with socket_in(containers[1], socket.SOCK_DGRAM) as sender:
            return {
                name: [figure(made, containers, sender, round_) for round_ in range(1, rounds + 1)]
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
    if real := os.environ.get("WEAVE_NET_ROUTER"):
        results["2.8, sleeve"] = measure(*size, fastdp=False, foreign=real)
    print(f"{options.hosts} hosts, {len(os.sched_getaffinity(0))} processors; median and worst")
    print(" " * 26 + "".join(f"{kind:>16}" for kind in results) + "  sleeve/2.8" * bool(real))
    for name in FIGURES:
        medians = [statistics.median(figures[name]) for figures in results.values()]
        cells = (f"{statistics.median(figures[name]):9.0f}{max(figures[name]):7.0f}" for figures in results.values())
        print(f"{name:26}{''.join(cells)}" + (f"{medians[1] / medians[2]:12.2f}" if real else ""))


if __name__ == "__main__":
    main()
