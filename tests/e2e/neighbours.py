"""Helpers that change the addresses of containers and inspect their neighbour caches."""

from lab.net import inside, run
from lab.router import wait_until
from tests.clusters import Cluster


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
