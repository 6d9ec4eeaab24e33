"""Requests for addresses and routes have the effect that iproute2 shows."""

from collections.abc import Iterator
from ipaddress import ip_address, ip_network

import pytest

from linux.netlink.routes6 import has_route6
from linux.netlink.rtnetlink import Route, Rtnetlink
from tests.namespaces import namespace, run, within

INDEX = 7


@pytest.fixture
def host() -> Iterator[str]:
    with namespace() as name:
        run("ip", "-n", name, "link", "add", "near", "index", str(INDEX), "type", "veth", "peer", "name", "far")
        for link in ("near", "far"):
            run("ip", "-n", name, "link", "set", link, "up")
        run("ip", "-n", name, "address", "add", "192.0.2.1/24", "dev", "near")
        run("ip", "-n", name, "address", "add", "fd00::1/64", "dev", "near", "nodad")
        yield name


@pytest.mark.parametrize(
    ("default", "gateway", "family"), [("0.0.0.0/0", "192.0.2.9", "-4"), ("::/0", "fd00::9", "-6")]
)
def test_added_route_is_deleted_and_a_missing_one_is_no_error(
    host: str, default: str, gateway: str, family: str
) -> None:
    route = Route(ip_network(default), ip_address(gateway))
    with within(host, Rtnetlink) as netlink:
        assert [netlink.add_route(INDEX, route, static=True) for _ in range(2)] == [True, False]
        assert f"default via {gateway} dev near proto static" in run("ip", "-n", host, family, "route")
        for _ in range(2):
            netlink.delete_route(INDEX, route)
    assert "default" not in run("ip", "-n", host, family, "route")


def test_multipath_default_route_counts_as_a_default_route(host: str) -> None:
    assert not within(host, has_route6)
    run("ip", "-n", host, "-6", "route", "add", "default", "nexthop", "via", "fd00::8", "nexthop", "via", "fd00::9")
    assert within(host, has_route6)
