"""Reads the IPAM rings and DNS names of a cluster's routers, and waits for them to converge."""

from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from lab.router import Router, peer_name, wait_until
from tests.clusters import Cluster

# Timeout for convergence. Rings are broadcast on change and gossiped every 30 seconds; the rest is a margin.
GOSSIP = 90.0

_background_pool = ThreadPoolExecutor(max_workers=16, thread_name_prefix="waiting")


def run_in_background[T](work: Callable[[], T]) -> Future[T]:
    """Run a blocking call in a background thread. The call must have its own timeout."""
    return _background_pool.submit(work)


def ring(router: Router) -> tuple[tuple[str, str, int], ...]:
    """Return the ranges of a router's ring, sorted, as (first address, owner's name, size)."""
    rows = (router.report().get("IPAM") or {}).get("Entries") or []
    return tuple(sorted((row["Token"], row["Peer"], row["Size"]) for row in rows))


def owners(router: Router) -> dict[int, int]:
    """Return the number of addresses that each host owns in a router's ring."""
    counts: dict[str, int] = {}
    for _, owner, size in ring(router):
        counts[owner] = counts.get(owner, 0) + size
    return {int(owner.rpartition(":")[2], 16): count for owner, count in counts.items()}


def await_one_ring(testbed: Cluster, *, among: Iterable[int] = ()) -> None:
    """Wait until these hosts (by default all) have the same ring, and it covers the allocation range."""
    routers = [testbed.routers[number] for number in (among or testbed.routers)]
    wait_until("the rings have converged", lambda: _rings_agree(routers), GOSSIP)


def _rings_agree(routers: list[Router]) -> bool:
    reports = [router.report()["IPAM"] for router in routers]
    rings = {ring(router) for router in routers}
    return len(rings) == 1 and sum(size for *_, size in next(iter(rings))) == reports[0]["RangeNumIPs"]


def section(router: Router, service: str) -> dict[str, str]:
    """Return the fields of one service in the router's status text."""
    part = router.get("/status").partition(f"Service: {service}\n")[2].partition("\n\n")[0]
    lines = (line.strip().partition(": ") for line in part.splitlines())
    return {label: value for label, _, value in lines}


def ipam_status(router: Router) -> str:
    """Return the `Status` field of a router's IPAM service."""
    return section(router, "ipam").get("Status", "")


def await_each(
    testbed: Cluster, what: str, holds: Callable[[Router], bool], *, among: Iterable[int] = (), timeout: float = GOSSIP
) -> None:
    """Wait until a condition is true for each of these hosts' routers (by default all)."""
    routers = [testbed.routers[number] for number in (among or testbed.routers)]
    wait_until(what, lambda: all(holds(router) for router in routers), timeout)


def await_ready(testbed: Cluster) -> None:
    """Wait until every host can allocate addresses."""
    await_each(testbed, "IPAM is ready", lambda router: ipam_status(router) == "ready")


def list_allocated_addresses(testbed: Cluster) -> list[str]:
    """Return the allocated addresses of all hosts without prefix length, including duplicates."""
    owned = [
        cidr for router in testbed.routers.values() for cidrs in router.list_allocations().values() for cidr in cidrs
    ]
    return sorted(cidr.partition("/")[0] for cidr in owned)


def assert_unique_addresses(testbed: Cluster) -> None:
    """Assert that no address is allocated twice anywhere in the cluster."""
    used = list_allocated_addresses(testbed)
    assert len(used) == len(set(used)), f"in use twice: {[address for address in set(used) if used.count(address) > 1]}"


def names(router: Router) -> list[str]:
    """Return the lines of `weave status dns`."""
    return router.get("/status/dns").splitlines()


def await_names(testbed: Cluster, expected: set[str], *, among: Iterable[int] = ()) -> None:
    """Wait until these hosts (by default all) list exactly these names."""
    what = f"the names are {sorted(expected)}"
    await_each(testbed, what, lambda router: {line.split()[0] for line in names(router)} == expected, among=among)


def peers_known(router: Router) -> set[str]:
    """Return the names of the peers in a router's topology."""
    return {peer["Name"] for peer in router.report()["Router"]["Peers"]}


def await_gone(testbed: Cluster, gone: int, *, timeout: float = GOSSIP) -> None:
    """Wait until all other hosts have removed a host from their topology."""
    others = [number for number in testbed.routers if number != gone]
    await_each(
        testbed,
        f"host {gone} is gone",
        lambda router: peer_name(gone) not in peers_known(router),
        among=others,
        timeout=timeout,
    )


def connection_rows(router: Router) -> list[dict[str, Any]]:
    """Return the connections in a router's report."""
    return list(router.report()["Router"]["Connections"] or [])


def await_direct_routes(testbed: Cluster) -> None:
    """Wait until frames between any two hosts need no relay."""
    count = len(testbed.routers)
    await_each(testbed, "every peer has a direct route", lambda router: _count_direct_routes(router) == count - 1)


def _count_direct_routes(router: Router) -> int:
    return sum(route["Via"] == route["Dest"] for route in router.report()["Router"]["UnicastRoutes"])
