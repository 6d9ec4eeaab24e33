"""All kinds of traffic that must pass between the containers of a cluster."""

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

from lab.net import run
from lab.router import wait_until
from lab.traffic import datagrams, ping, tcp

SIZES = [100, 1400, 8000]


def everything_passes(containers: dict[int, str], size: int) -> None:
    """Test pings, streams of `size` bytes, datagrams, broadcast, multicast and IPv6 between all pairs."""

    def stream(one: int, other: int) -> None:
        tcp(containers[one], containers[other], f"10.32.0.{other}", size)

    def echo(one: int, other: int) -> None:
        assert ping(containers[one], f"10.32.0.{other}", count=5), f"ping {one} -> {other}"

    def echo6(one: int, other: int) -> None:
        shown = run("ip", "-n", containers[other], "-6", "-o", "addr", "show", "dev", "ethwe", "scope", "link")
        link_local = shown.split()[3].partition("/")[0]
        assert ping(containers[one], link_local, count=5, device="ethwe"), f"IPv6 {one} -> {other}"

    def packets(one: int, other: int) -> None:
        target, address = containers[other], f"10.32.0.{other}"
        got = datagrams(containers[one], {target: address}, address, SIZES)
        assert sorted(got[target]) == sorted(SIZES * 5), f"datagrams {one} -> {other}"

    # A stream takes all there is, and datagrams have no second try.
    _for_all_pairs(list(containers), [echo, packets])
    for name in containers.values():
        shown = ("ip", "-n", name, "-6", "addr", "show", "dev", "ethwe", "tentative")
        wait_until(f"the IPv6 address of {name}", lambda s=shown: not run(*s), 10)  # type: ignore[misc]
    _for_all_pairs(list(containers), [echo6])
    _for_all_pairs(list(containers), [stream])
    for first, source in containers.items():
        others = {name: f"10.32.0.{number}" for number, name in containers.items() if number != first}
        for group in ("239.1.2.3", "10.47.255.255"):
            received = datagrams(source, others, group, [500])
            assert all(sizes == [500] * 5 for sizes in received.values()), f"{group} from {first}: {received}"


def _for_all_pairs(numbers: Sequence[int], checks: Sequence[Callable[[int, int], None]]) -> None:
    """Check each pair in both directions; at a time, each container is asked by one other."""
    with ThreadPoolExecutor(len(numbers) * len(checks)) as pool:
        for distance in range(1, len(numbers)):
            pairs = [(one, numbers[(at + distance) % len(numbers)]) for at, one in enumerate(numbers)]
            for done in [pool.submit(check, *pair) for pair in pairs for check in checks]:
                done.result()


def arp_is_answered_anew(containers: dict[int, str]) -> None:
    """Neighbours are found again by broadcast after their entries were deleted."""

    def ask(one: int, other: int) -> None:
        run("ip", "-n", containers[one], "neigh", "flush", "all")
        assert ping(containers[one], f"10.32.0.{other}", count=5), f"ARP {one} -> {other}"

    _for_all_pairs(list(containers), [ask])
