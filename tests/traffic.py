"""Checks that every kind of traffic passes between the containers of a cluster."""

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import permutations

from lab.net import run
from lab.router import wait_until
from lab.traffic import ping, send_datagrams, send_tcp_stream

SIZES = [100, 1400, 8000]


def assert_all_traffic_passes(containers: dict[int, str], size: int, *, serial_udp: bool = False) -> None:
    """Check ping, TCP streams of `size` bytes, UDP, broadcast, multicast and IPv6 between all pairs.

    With `serial_udp`, only one pair's datagrams are in flight, which fit into a socket buffer of the default size.
    """

    def stream(sender: int, receiver: int) -> None:
        send_tcp_stream(containers[sender], containers[receiver], f"10.32.0.{receiver}", size)

    def echo(sender: int, receiver: int) -> None:
        assert ping(containers[sender], f"10.32.0.{receiver}", count=5), f"ping {sender} -> {receiver}"

    def echo6(sender: int, receiver: int) -> None:
        shown = run("ip", "-n", containers[receiver], "-6", "-o", "addr", "show", "dev", "ethwe", "scope", "link")
        link_local = shown.split()[3].partition("/")[0]
        assert ping(containers[sender], link_local, count=5, device="ethwe"), f"IPv6 {sender} -> {receiver}"

    def packets(sender: int, receiver: int) -> None:
        target, address = containers[receiver], f"10.32.0.{receiver}"
        sizes = send_datagrams(containers[sender], {target: address}, address, SIZES)
        assert sorted(sizes[target]) == sorted(SIZES * 5), f"datagrams {sender} -> {receiver}: {sizes[target]}"

    # Datagrams are sent before the streams, because a stream saturates the link and UDP does not retransmit.
    if serial_udp:
        _for_all_pairs(list(containers), [echo])
        for pair in permutations(containers, 2):
            packets(*pair)
    else:
        _for_all_pairs(list(containers), [echo, packets])
    for name in containers.values():
        shown = ("ip", "-n", name, "-6", "addr", "show", "dev", "ethwe", "tentative")
        wait_until(f"the IPv6 address of {name}", lambda s=shown: not run(*s), 10)  # type: ignore[misc]
    _for_all_pairs(list(containers), [echo6])
    _for_all_pairs(list(containers), [stream])
    for first, source in containers.items():
        others = {name: f"10.32.0.{number}" for number, name in containers.items() if number != first}
        for group in ("239.1.2.3", "10.47.255.255"):
            received = send_datagrams(source, others, group, [500])
            assert all(sizes == [500] * 5 for sizes in received.values()), f"{group} from {first}: {received}"


def _for_all_pairs(numbers: Sequence[int], checks: Sequence[Callable[[int, int], None]]) -> None:
    """Check each pair in both directions, in rounds in which each container is the target of only one other."""
    with ThreadPoolExecutor(len(numbers) * len(checks)) as pool:
        for distance in range(1, len(numbers)):
            pairs = [(sender, numbers[(at + distance) % len(numbers)]) for at, sender in enumerate(numbers)]
            for done in [pool.submit(check, *pair) for pair in pairs for check in checks]:
                done.result()


def assert_arp_resolves_again(containers: dict[int, str]) -> None:
    """Check that ARP resolves every neighbour again after the neighbour caches are flushed."""

    def resolve_and_ping(sender: int, receiver: int) -> None:
        run("ip", "-n", containers[sender], "neigh", "flush", "all")
        assert ping(containers[sender], f"10.32.0.{receiver}", count=5), f"ARP {sender} -> {receiver}"

    _for_all_pairs(list(containers), [resolve_and_ping])
