"""A host's address changes while containers communicate."""

import pytest

from lab.net import run
from lab.router import wait_until
from lab.traffic import ping
from tests.clusters import cluster, mesh_links


@pytest.mark.parametrize("password", [None, "secret"], ids=["plain", "encrypted"])
def test_host_reconnects_after_its_address_changes(password: str | None) -> None:
    """As with DHCP, the old address is removed before the new one is added."""
    with cluster(fastdp=True) as testbed:
        testbed.start_all(3, password=password)
        testbed.await_links(mesh_links(3))
        one, _ = testbed.container(1), testbed.container(2)
        testbed.await_routes()
        assert ping(one, "10.32.0.2", count=3)
        before = testbed.routers[1].report()["Router"]["TerminationCount"]
        host = testbed.underlay.host(2)
        moved = host.address.rpartition(".")[0] + ".202"
        run("ip", "-n", host.namespace, "addr", "flush", "dev", "eth0", "scope", "global")
        run("ip", "-n", host.namespace, "addr", "add", f"{moved}/24", "dev", "eth0")

        def back() -> bool:
            rows = testbed.routers[1].report()["Router"]["Connections"]
            return any(row["State"] == "established" and row["Address"].startswith(f"{moved}:") for row in rows)

        # Three seconds on a quiet machine.
        taken = wait_until("the host is back with its new address", back, 15, 0.05)
        print(f"back after {taken:.1f} s")
        testbed.await_links(mesh_links(3))
        assert ping(one, "10.32.0.2", count=5)
        assert testbed.routers[1].report()["Router"]["TerminationCount"] - before <= 2
