"""The address that the DNS server leases for itself."""

import pytest

from lab.router import RANGE, wait_until
from tests.clusters import cluster, mesh_links


@pytest.mark.slow
def test_removed_host_that_returns_yields_a_reallocated_dns_address() -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        testbed.start_all(2)
        testbed.await_links(mesh_links(2))
        heir, removed = testbed.routers[1], testbed.routers[2]
        heir.await_ring()
        address = removed.await_dns_address()
        removed.stop()
        wait_until("its ranges are taken over", lambda: heir.request("DELETE", "/peer/host2").status == 200, 30)
        testbed.attach(1, f"ip:{address}/12")

        returned = testbed.start(2, [1])
        wait_until("the server moves", lambda: f"DNS leaves {address}" in returned.log, 60)
        assert returned.await_dns_address() != address
        assert returned.list_allocations() == {"weave:expose": [f"{returned.await_dns_address()}/12"]}
        assert "is settled" in returned.log
