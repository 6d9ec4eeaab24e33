"""Which addresses a host offers, and to which discovered ones it sends, with real interfaces and routes."""

import pytest

from lab.net import run_ip
from tests.namespaces import namespace, within
from weave_py.router.links.underlay import HostUnderlay
from weave_py.shared.config.values import ExpectedError, parse_networks_and_interfaces

PRIVATE = "it is private, and only a public default route leads there"
EXCLUDED = "--exclude-underlay excludes it"
ADDRESSES = {
    "lan": ["10.0.0.1/24", "10.0.0.5/24", "fd01::1/64 nodad"],
    "wan": ["198.51.100.2/24", "2001:db8::2/64 nodad", "2001:db8::3/64 nodad preferred_lft 0"],
    "weave": ["10.32.0.1/12"],
}


@pytest.fixture(scope="module")
def host():
    with namespace() as name:
        run_ip(name, "link add docker0 up type bridge", "addr add 172.17.0.1/16 dev docker0")
        for device, addresses in ADDRESSES.items():
            run_ip(name, f"link add {device} type veth peer {device}-far", f"link set {device}-far up")
            run_ip(name, f"link set {device} up", *(f"addr add dev {device} {address}" for address in addresses))
        run_ip(name, "link add off type veth peer off-far", "addr add 10.7.0.1/24 dev off")
        routes = "default via 198.51.100.1", "default via 2001:db8::1", "10.9.0.0/16 via 198.51.100.1"
        run_ip(name, *(f"route add {route}" for route in (*routes, "172.20.0.0/16 via 10.32.0.9")))
        yield name


def make_underlay(excluded="", bound=""):
    return HostUnderlay("weave", bound, parse_networks_and_interfaces(excluded))


@pytest.mark.root
@pytest.mark.parametrize(
    ("excluded", "bound", "expected"),
    [
        ("", "", ["10.0.0.5", "2001:db8::2", "198.51.100.2", "10.0.0.1", "fd01::1", "172.17.0.1"]),
        ("lan,docker0", "", ["198.51.100.2", "2001:db8::2"]),
        ("::/0, 10.0.0.4/30", "0.0.0.0", ["198.51.100.2", "10.0.0.1", "172.17.0.1"]),
        ("", "10.0.0.1", ["10.0.0.1"]),
    ],
)
def test_addresses_of_all_usable_interfaces_are_offered_the_best_first(host, excluded, bound, expected):
    within(host, (underlay := make_underlay(excluded, bound)).read_addresses)
    assert underlay.select_addresses(["10.0.0.5"]) == expected


@pytest.mark.root
@pytest.mark.parametrize(
    ("address", "excluded", "bound", "objection"),
    [
        ("203.0.113.9", "", "", ""),
        ("10.0.0.2", "", "", ""),
        ("10.9.0.2", "", "", ""),
        ("192.168.1.10", "", "", PRIVATE),
        ("100.64.0.2", "", "", PRIVATE),
        ("fd02::1", "", "", PRIVATE),
        ("192.168.1.10", "", "10.0.0.1", ""),
        ("172.20.0.2", "", "", "its route leads through the overlay"),
        ("10.0.0.2", "lan", "", EXCLUDED),
        ("203.0.113.9", "203.0.113.0/24", "", EXCLUDED),
    ],
)
def test_objection_follows_the_route(host, address, excluded, bound, objection):
    assert within(host, lambda: make_underlay(excluded, bound).find_objection(address)) == objection


@pytest.mark.parametrize("text", ["10.0.0", "10.0.0.0/33", "veth*", "a name", "sixteen-letters-x"])
def test_exclusion_that_is_neither_a_network_nor_an_interface_is_refused(text):
    with pytest.raises(ExpectedError):
        parse_networks_and_interfaces(text)
