"""IPv6 addresses that follow from the ring: there and back, the prefix that all share, and what is refused."""

from ipaddress import IPv6Interface, IPv6Network, ip_address, ip_interface

import pytest

from mesh.base.names import PeerName
from weave_py.shared.ipam.inet6 import Families, FamilyConfig, automatic_prefix
from weave_py.shared.ipam.interfaces import IpamError
from weave_py.shared.ipam.ranges import Subnet

PREFIX = IPv6Network("fd12:3456:789a::/64")
RANGE = Subnet.parse("10.32.0.0/12")


def test_derived_ipv6_address_maps_back_to_its_ipv4_address() -> None:
    both = Families(PREFIX, (4, 6))
    given, derived = both.interfaces(ip_interface("10.32.0.5/12"))
    assert (str(given), str(derived)) == ("10.32.0.5/12", "fd12:3456:789a::a20:5/108")
    assert both.ring_interface(derived, 12) == given
    assert both.ring_address(derived.ip) == given.ip
    # With the prefix's own length, too, as people write it.
    assert both.ring_interface(ip_interface("fd12:3456:789a::10.32.0.5/64"), 12) == given
    assert Families(PREFIX, (6,)).interfaces(given) == (derived,)
    assert Families(PREFIX, (6, 4)).interfaces(given) == (derived, given)


def test_separate_ipv4_subnets_yield_separate_ipv6_subnets() -> None:
    one, other = (Families(PREFIX, (6,)).interfaces(ip_interface(text))[0] for text in ("10.32.1.5/24", "10.32.2.5/24"))
    assert isinstance(one, IPv6Interface)
    assert other.ip not in one.network


def test_addresses_outside_the_prefix_are_unchanged() -> None:
    both = Families(PREFIX, (4, 6))
    foreign = ip_interface("fd00::5/64")
    assert both.interfaces(foreign) == (foreign,)
    assert both.ring_interface(foreign, 12) == foreign
    assert both.ring_address(ip_address("fd12:3456:789a::1:0:0")) == ip_address("fd12:3456:789a::1:0:0")
    assert Families().interfaces(ip_interface("10.32.0.5/12")) == (ip_interface("10.32.0.5/12"),)


def test_automatic_prefix_is_equal_for_peers_of_one_ring() -> None:
    one, two = PeerName(1), PeerName(2)
    prefix = automatic_prefix(RANGE, (one, two))
    assert prefix == automatic_prefix(RANGE, (two, one))
    assert prefix.prefixlen == 64 and prefix.subnet_of(IPv6Network("fd00::/8"))
    assert len({prefix, automatic_prefix(RANGE, (one,)), automatic_prefix(Subnet.parse("10.0.0.0/8"), (one, two))}) == 3
    config = FamilyConfig.parse("auto", "")
    assert config.resolve_families(RANGE, None) == Families(None, (4, 6))
    assert config.resolve_families(RANGE, (one, two)) == Families(prefix, (4, 6))


@pytest.mark.parametrize("text", ["fd12:3456:789a::/64 4,6", "fd12::/96 6", "- 4"])
def test_families_round_trip_through_the_api_format(text: str) -> None:
    assert str(Families.parse(f"{text}\n")) == text


@pytest.mark.parametrize(
    ("range6", "order", "expected"),
    [
        ("fd12::1/64", "", "invalid IPv6 prefix fd12::1/64"),
        ("fd12::", "", "invalid IPv6 prefix fd12:::"),
        ("10.0.0.0/8", "", "invalid IPv6 prefix 10.0.0.0/8"),
        ("fd12::/32", "", "its length is 48 to 96"),
        ("fd12::/112", "", "its length is 48 to 96"),
        ("fe80::/64", "", "it is reserved"),
        ("", "6", "--ip-families 6 needs --ipalloc-range6"),
        ("auto", "5", "invalid --ip-families 5"),
    ],
)
def test_refusals_name_the_value_and_the_remedy(range6: str, order: str, expected: str) -> None:
    with pytest.raises(IpamError) as caught:
        FamilyConfig.parse(range6, order)
    assert expected in str(caught.value)


def test_equivalent_flag_values_parse_equally() -> None:
    plain = FamilyConfig.parse("fd12:3456:789a::/64", "4,6")
    assert plain == FamilyConfig.parse(" FD12:3456:789A:0::/64", "4, 6")
    assert plain == FamilyConfig.parse("fd12:3456:789a::/64", "")
    assert not FamilyConfig.parse("", "") and plain
