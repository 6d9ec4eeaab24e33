"""What a pod's annotations may request, and the line that its author gets for anything else."""

from ipaddress import IPv6Network

import pytest

from weave_py.router.cni.errors import CniError
from weave_py.router.cni.fields import POD_ANNOTATIONS
from weave_py.router.cni.options import read_options
from weave_py.router.cni.placement import Placement, plan_placement
from weave_py.shared.ipam.inet6 import Families
from weave_py.shared.ipam.ranges import Subnet

IP, SUBNET, MAC = "weave.works/ip", "weave.works/subnet", "weave.works/mac"
DUAL_STACK = Families(IPv6Network("fd12::/64"), (4, 6))
TABLES = {
    "reservedAddresses": {"db": ["10.44.0.0/24", "02:00:00:00:00:db"], "*": ["10.44.0.0/16"]},
    "annotationSources": {"ingress": ["fd12::a2d:0/124", "00:00:5e:00:01:07"], "vpn": ["10.0.0.0/8"]},
}


def place(annotations: dict[str, str], namespace: str = "web", families: Families = DUAL_STACK) -> Placement:
    document = {**TABLES, "runtimeConfig": {POD_ANNOTATIONS: annotations}}
    options = read_options("1.0.0", document, f"K8S_POD_NAMESPACE={namespace}")
    return plan_placement(options.annotations, options.reservations, Subnet.parse("10.32.0.0/12"), families)


@pytest.mark.parametrize("text", ["10.40.0.5", " 10.40.0.5\r\n", "FD12::a28:5", "fd12::a28:5, 10.40.0.5"])
def test_address_of_either_family_selects_one_address_of_the_ring(text: str) -> None:
    assert str(place({IP: text}).address) == "10.40.0.5"


@pytest.mark.parametrize("text", ["10.40.0.0/24", "fd12::a28:0/120", "10.40.0.0/24,fd12::a28:0/120"])
def test_subnet_of_either_family_selects_one_pool(text: str) -> None:
    assert place({SUBNET: text}) == Placement(Subnet.parse("10.40.0.0/24"))


@pytest.mark.parametrize(
    ("key", "text", "reason"),
    [
        (IP, "", "is not an IP address"),
        (IP, "10.40.0.5/8", "without a prefix"),
        (IP, "10.40.0.5\nx", "is not an IP address"),
        (IP, "fd12::a28:5%eth0", "is not an IP address"),
        (IP, "10.40.0.5,10.40.0.6", "keep one"),
        (IP, "10.40.0.5,fd12::a28:6", "give only one"),
        (IP, "10.96.0.1", "is outside 10.32.0.0/12"),
        (IP, "fd99::a28:5", "is outside fd12::a20:0/108"),
        (IP, "10.32.0.0", "first or last address"),
        (IP, "10.47.255.255", "first or last address"),
        (IP, "10.44.0.5", "reserved for another namespace"),
        (IP, "10.45.0.5", "reserved for another namespace"),
        (SUBNET, "10.40.0.1/24", "without host bits"),
        (SUBNET, "10.40.0.0/31", "too small"),
        (SUBNET, "10.0.0.0/8", "is outside 10.32.0.0/12"),
        (SUBNET, "fd12::/64", "is outside fd12::a20:0/108"),
        (SUBNET, "10.44.0.0/16", "reserved for another namespace"),
        (MAC, "ff:ff:ff:ff:ff:ff", "is not a unicast MAC address"),
        (MAC, "02:00:00:00:00:DB", "reserved for another namespace"),
        (MAC, "00:00:5e:00:01:07", "reserved for another namespace"),
        (MAC, "00:00:5e:00:01:08", "virtual routers"),
        ("weave.works/allowed-sources", "all", "is invalid: list"),
        ("weave.works/allowed-sources", "10.44.0.5", "is not permitted"),
    ],
)
def test_wrong_annotation_gets_one_line_with_its_key_and_a_remedy(key: str, text: str, reason: str) -> None:
    with pytest.raises(CniError) as caught:
        place({key: text})
    assert key in str(caught.value) and reason in str(caught.value) and str(caught.value).isprintable()


def test_address_must_fit_the_subnet_and_the_families() -> None:
    with pytest.raises(CniError, match=r"is outside 10\.41\.0\.0/24"):
        place({IP: "10.40.0.5", SUBNET: "10.41.0.0/24"})
    with pytest.raises(CniError, match="pods have only IPv4"):
        place({IP: "fd12::a28:5"}, families=Families())


def test_reserved_addresses_serve_their_namespace_and_are_avoided_by_others() -> None:
    assert str(place({IP: "10.44.0.5", MAC: "02:00:00:00:00:db"}, "db").address) == "10.44.0.5"
    assert str(place({IP: "10.44.1.5"}).address) == "10.44.1.5"
    others = {"flux.weave.works/ip": "x", "weave.works/ips": "x", "ip": "x", "weave.works/dns-names": "shop"}
    assert set(place(others).avoid) == {Subnet.parse(n).range for n in ("10.44.0.0/24", "10.44.0.0/16", "10.45.0.0/28")}


@pytest.mark.parametrize(("rate", "applied"), [(1000, 64_000), (10**11, 8 * 0xFFFFFFFF)])
def test_annotated_bandwidth_out_of_range_gets_the_nearest_limit(rate: int, applied: int) -> None:
    runtime = {"bandwidth": {"egressRate": rate}, POD_ANNOTATIONS: {"kubernetes.io/egress-bandwidth": str(rate)}}
    assert read_options("1.0.0", {"runtimeConfig": runtime}, "").egress == (applied, 0)
