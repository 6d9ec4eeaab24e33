"""Helpers that change the addresses of containers and inspect their neighbour caches."""

import select
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from ipaddress import ip_address

from lab.net import inside, run
from lab.router import socket_in, wait_until
from tests.clusters import Cluster

_ALL = 3
_ARP, _IPV6 = b"\x08\x06", b"\x86\xdd"


def forget(container: str) -> None:
    run("ip", "-n", container, "neigh", "flush", "dev", "ethwe")


def await_bindings(testbed: Cluster, count: int) -> None:
    """Wait until each of our routers knows `count` bindings."""
    ours = [router for router in testbed.routers.values() if router.foreign is None]

    def known() -> bool:
        return all(router.report()["Bindings"]["Known"] == count for router in ours)

    wait_until(f"{count} addresses are known", known, 60)


def change(container: str, verb: str, address: str) -> None:
    """Add or delete an address, without an announcement."""
    more = [f"{address}/64", "nodad"] if ":" in address else [f"{address}/12"]
    run("ip", "-n", container, "addr", verb, *more, "dev", "ethwe")


def mac_of(container: str) -> str:
    return run(*inside(container, "cat", "/sys/class/net/ethwe/address")).strip()


def cached(container: str, address: str) -> str:
    """The container's entry for a neighbour."""
    return run("ip", "-n", container, "neigh", "show", address, "dev", "ethwe")


def pin_neighbour_cache(container: str) -> None:
    """Extend the neighbour cache's reachable time, so that the container does not probe its neighbours itself."""
    for family in ("ipv4", "ipv6"):
        run(*inside(container, "sysctl", "-qw", f"net.{family}.neigh.ethwe.base_reachable_time_ms=600000"))


@contextmanager
def watch_solicitations(container: str, asker: str, address: str) -> Iterator[Callable[[], int]]:
    """Yield a function that counts the flooded requests for an address that a container has seen from `asker`.

    Routers probe addresses, and owners announce them, with the same kind of frame.
    """
    target, source = ip_address(address).packed, bytes.fromhex(mac_of(asker).replace(":", ""))
    seen = []

    def count() -> int:
        while select.select([sock], [], [], 0)[0]:
            data, (_, _, kind, _, _) = sock.recvfrom(2048)
            arp = data[12:14] == _ARP and data[20:22] == b"\0\1" and data[38:42] == target
            solicitation = data[12:14] == _IPV6 and data[20] == 58 and data[54] == 135 and data[62:78] == target
            # A port in hairpin mode returns a flood to its sender.
            is_echo = container == asker and kind != socket.PACKET_OUTGOING
            if (arp or solicitation) and data[0] & 1 and data[6:12] == source and not is_echo:
                seen.append(data)
        return len(seen)

    with socket_in(container, socket.SOCK_RAW, socket.AF_PACKET) as sock:
        sock.bind(("ethwe", _ALL))
        yield count
