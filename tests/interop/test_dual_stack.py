"""IPv6 between two of our routers, relayed by a Weave Net 2.8 router that has no IPv6 support."""

import os

import pytest

from lab.traffic import ping, send_datagrams, send_tcp_stream
from tests.clusters import chain_links, cluster

REAL = os.environ.get("WEAVE_NET_ROUTER", "")
pytestmark = pytest.mark.skipif(not REAL, reason="no Weave Net 2.8 router: WEAVE_NET_ROUTER=/path/to/weaver")


@pytest.mark.parametrize("password", [None, "secret"], ids=["plain", "encrypted"])
def test_weave_net_relays_ipv6_between_our_routers(password: str | None) -> None:
    with cluster([2], REAL, ipam="10.32.0.0/12") as testbed:
        testbed.start(2, [], "--no-discovery", password=password)
        for number in (1, 3):
            testbed.start(number, [2], "--no-discovery", "--ipalloc-range6", "auto", password=password)
        testbed.await_links(chain_links(3))
        testbed.routers[1].await_ring()
        testbed.await_routes()
        one, two, three = testbed.attach(1), testbed.attach(2), testbed.attach(3)
        # Routers that share a ring derive the same prefix, even across a router that has none.
        assert len({testbed.routers[number].report()["IPAM"]["Range6"] for number in (1, 3)}) == 1
        assert (len(one.addresses), len(two.addresses), len(three.addresses)) == (2, 1, 2)
        for address in three.addresses:
            assert ping(one.namespace, address, count=1)
            send_tcp_stream(one.namespace, three.namespace, address, 1_000_000)
            got = send_datagrams(one.namespace, {three.namespace: address}, address, [100, 8000])
            assert sorted(got[three.namespace]) == sorted([100, 8000] * 5)
        assert ping(one.namespace, two.address)
        # The lease is an ordinary IPv4 lease for Weave Net, and is freed as usual.
        testbed.routers[1].weave("detach", one.namespace)
        assert testbed.attach(1).addresses[0] == one.address
