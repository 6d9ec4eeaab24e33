"""The limits and types of what the plugin reads, and which source of an option counts."""

import struct

import pytest

from weave_py.bridge.ports.pod_port import parse_pod_alias
from weave_py.cni.annotations import Annotations
from weave_py.cni.config import parse_config
from weave_py.cni.errors import CniError
from weave_py.cni.exemptions import Exemption
from weave_py.cni.fields import POD_ANNOTATIONS, read_list, read_number, read_text
from weave_py.cni.options import BandwidthLimit, read_options
from weave_py.cni.placement import ReservedAddresses, check_mac, plan_placement
from weave_py.cni.wire import MAGIC, MAX_INPUT_BYTES, ShimProtocolError, ShimRole, parse_request_size
from weave_py.ipam.inet6 import Families
from weave_py.ipam.ranges import Subnet

MAC = "02:00:00:00:00:01"


@pytest.mark.parametrize(("valid", "invalid"), [(0, -1), (9, 10), (1, True), (1, "1")])
def test_number_is_an_integer_from_zero_to_its_limit(valid: int, invalid: object) -> None:
    assert read_number({"mtu": valid}, "mtu", 9) == valid
    with pytest.raises(CniError, match="not a number from 0 to 9"):
        read_number({"mtu": invalid}, "mtu", 9)


def test_text_with_a_control_character_and_list_of_another_type_are_refused() -> None:
    with pytest.raises(CniError, match=r"not printable: remove the character U\+0009"):
        read_text({"name": "a\tb"}, "name")
    with pytest.raises(CniError, match="not a string"):
        read_text({"name": 1}, "name")
    with pytest.raises(CniError, match="not a list of strings"):
        read_list({"search": [1]}, "search", str)


def test_bandwidth_limit_begins_at_64_kilobits_and_keeps_its_burst() -> None:
    bandwidth = {"egressRate": 64_000, "egressBurst": 5}
    assert read_options("1.0.0", {"runtimeConfig": {"bandwidth": bandwidth}}, "").egress == BandwidthLimit(64_000, 5)
    with pytest.raises(CniError, match="at least 64000"):
        read_options("1.0.0", {"runtimeConfig": {"bandwidth": {"egressRate": 63_999}}}, "")


@pytest.mark.parametrize(
    ("document", "arguments"),
    [({"runtimeConfig": {"mac": MAC}}, ""), ({"args": {"cni": {"mac": MAC}}}, ""), ({}, f"MAC={MAC}")],
)
def test_mac_address_is_taken_from_each_of_its_sources(document: dict, arguments: str) -> None:
    assert read_options("1.0.0", document, arguments).mac.hex(":") == MAC


@pytest.mark.parametrize(
    ("arguments", "warnings"), [("", 0), ("IgnoreUnknown=0", 0), ("OTHER=1", 1), ("OTHER=1;IgnoreUnknown=1", 0)]
)
def test_only_an_unknown_key_that_is_not_ignored_causes_a_warning(arguments: str, warnings: int) -> None:
    assert len(read_options("0.2.0", {"name": "weave", "cni.dev/other": 1}, arguments).warnings) == warnings


def test_reserved_address_and_annotated_mac_are_given_to_their_own_namespace() -> None:
    annotations = {"weave.works/ip": "10.44.0.5", "weave.works/mac": MAC}
    document = {
        "reservedAddresses": {"db": ["10.44.0.0/24"], "web": ["10.44.0.0/16"]},
        "runtimeConfig": {POD_ANNOTATIONS: annotations},
    }
    options = read_options("1.0.0", document, "K8S_POD_NAMESPACE=db")
    placement = plan_placement(options.annotations, options.reservations, Subnet.parse("10.32.0.0/12"), Families())
    assert (str(placement.address), options.mac.hex(":")) == ("10.44.0.5", MAC)


def test_configured_bridge_earlier_result_and_name_servers_of_the_runtime_are_used() -> None:
    document = {"bridge": "other", "prevResult": {"ips": []}, "runtimeConfig": {"dns": {"servers": ["10.32.0.1"]}}}
    network = parse_config("1.0.0", document, "", "weave")
    assert (network.bridge, network.prev_result, network.dns) == ("other", {"ips": []}, {"nameservers": ["10.32.0.1"]})


def test_alias_of_five_words_that_an_administrator_gave_names_no_pod() -> None:
    assert parse_pod_alias("uplink to core switch 1") is None


@pytest.mark.parametrize(
    ("version", "size", "reason"), [(2, 0, "not of version 1"), (1, MAX_INPUT_BYTES + 1, "too long")]
)
def test_shim_request_of_another_version_or_beyond_the_limit_is_refused(version: int, size: int, reason: str) -> None:
    with pytest.raises(ShimProtocolError, match=reason):
        parse_request_size(struct.pack("=4sHHiII", MAGIC, version, ShimRole.NET, 0, 0, size))


def test_reserved_mac_address_is_admitted_for_its_namespace_or_by_an_exemption() -> None:
    mac = bytes.fromhex("00005e000101")
    annotations, sources = Annotations({"weave.works/mac": mac.hex(":")}, mac=mac), frozenset({mac})
    check_mac(annotations, ReservedAddresses(own=sources), Exemption())
    check_mac(annotations, ReservedAddresses(foreign=sources), Exemption(sources))
    with pytest.raises(CniError, match="reserved for another namespace"):
        check_mac(annotations, ReservedAddresses(foreign=sources), Exemption())
