"""Every key of CNI 1.1, of its conventions and of Multus is implemented or refused, as docs/reference/cni.md says."""

import json
import re
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lab.router import RANGE
from tests.clusters import Cluster, cluster
from tests.namespaces import namespace, run
from tests.weave_py.router.cni.plugin import CONFLIST, Outcome, Plugin
from weave_py.router.bridge.ports.pod_port import parse_pod_alias
from weave_py.router.cni.annotations import ALLOWED_SOURCES, Annotations
from weave_py.router.cni.config import decode_config, parse_config
from weave_py.router.cni.errors import CniError
from weave_py.router.cni.exemptions import Exemption
from weave_py.router.cni.fields import POD_ANNOTATIONS, read_list, read_number, read_text
from weave_py.router.cni.options import BandwidthLimit, read_options
from weave_py.router.cni.placement import ReservedAddresses, check_mac, plan_placement
from weave_py.router.cni.wire import MAGIC, MAX_INPUT_BYTES, ShimProtocolError, ShimRole, parse_request_size
from weave_py.shared.ipam.inet6 import Families
from weave_py.shared.ipam.ranges import Subnet

NEWEST = {**CONFLIST, "cniVersion": "1.1.0"}
MAC = "02:00:00:00:00:42"
# The keys of SPEC.md, CONVENTIONS.md and Multus' `RuntimeConfig`.
UPSTREAM = """
cniVersion cniVersions name disableCheck disableGC loadOnlyInlinedPlugins plugins type capabilities ipMasq ipam.type
dns.nameservers dns.domain dns.search dns.options prevResult cni.dev/valid-attachments ipam.routes.dst ipam.routes.gw
ipam.routes.mtu ipam.routes.advmss ipam.routes.priority ipam.routes.table ipam.routes.scope runtimeConfig.portMappings
runtimeConfig.ipRanges runtimeConfig.bandwidth runtimeConfig.dns runtimeConfig.ips runtimeConfig.mac
runtimeConfig.infinibandGUID runtimeConfig.deviceID runtimeConfig.aliases runtimeConfig.cgroupPath
runtimeConfig.CNIDeviceInfoFile args.cni.labels args.cni.ips CNI_ARGS.IP
"""
REFUSED: dict[str, Any] = {
    "ipMasq": True,
    "isGateway": True,
    "deviceID": "0000:04:00.5",
    "runtimeConfig.portMappings": [{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}],
    "runtimeConfig.ipRanges": [[{"subnet": "10.1.2.0/24"}]],
    "runtimeConfig.aliases": ["db"],
    "runtimeConfig.deviceID": "0000:04:00.5",
    "runtimeConfig.infinibandGUID": "c2:11:22:33:44:55:66:77",
}


@pytest.fixture(scope="module")
def node() -> Iterator[Cluster]:
    with cluster(ipam=RANGE) as made:
        made.start(1, [], "--socket", str(made.directory / "h1/weaver.sock"))
        yield made


@pytest.fixture
def plugin(node: Cluster) -> Plugin:
    return Plugin(node.directory, node.directory / "h1/weaver.sock", node.directory / "h1/cni")


@pytest.fixture
def pod() -> Iterator[str]:
    with namespace() as name:
        yield name


def test_documentation_lists_every_key_and_every_refusal() -> None:
    page = (Path(__file__).parents[4] / "docs/reference/cni.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\| (`.*`) \| (implemented|refused|runtime|information) \|", page, re.MULTILINE)
    support = {key: word for keys, word in rows for key in re.findall(r"`(.*?)`", keys)}
    assert set(UPSTREAM.split()) <= support.keys()
    assert {key for key, word in support.items() if word == "refused"} == REFUSED.keys()


@pytest.mark.release
@pytest.mark.parametrize("key", REFUSED)
def test_refusal_names_key_and_value_and_pod_can_be_deleted(plugin: Plugin, pod: str, key: str) -> None:
    outer, _, inner = key.partition(".")
    configuration = {**NEWEST, outer: {inner: REFUSED[key]} if inner else REFUSED[key]}
    error = plugin.call("ADD", pod, pod, configuration=configuration).document
    assert error["code"] == 2 and key in error["msg"] and json.dumps(REFUSED[key]) in error["msg"]
    assert "eth0" not in run("ip", "-n", pod, "link")
    plugin.delete(pod, pod, configuration=configuration)


@pytest.mark.release
@pytest.mark.parametrize(
    ("change", "code", "word"),
    [
        ({"configuration": {**NEWEST, "ipam": {"type": "dhcp"}}}, 2, "dhcp"),
        ({"configuration": {**NEWEST, "cniVersion": "0.2.0", "prevResult": {"dns": {}}}}, 2, "prevResult"),
        ({"more": {"CNI_COMMAND": "SPIN"}}, 4, "CNI_COMMAND"),
        ({"more": {"CNI_COMMAND": ""}}, 4, "CNI_COMMAND"),
        ({"more": {"CNI_CONTAINERID": ""}}, 4, "CNI_CONTAINERID"),
        ({"more": {"CNI_CONTAINERID": "a b"}}, 4, "CNI_CONTAINERID"),
        ({"more": {"CNI_NETNS": "/nowhere"}}, 4, "CNI_NETNS"),
        ({"interface": "e\udcff"}, 4, "CNI_IFNAME"),
        ({"interface": "é" * 8}, 4, "CNI_IFNAME"),
        ({"arguments": "IP=x"}, 4, "CNI_ARGS"),
        ({"arguments": "MAC=01:00:5e:00:00:01"}, 4, "CNI_ARGS"),
        ({"arguments": "IgnoreUnknown=0;COLOUR=red"}, 4, "COLOUR"),
        ({"configuration": b"{"}, 6, "decoding"),
        ({"configuration": b'{"a": NaN}'}, 6, "NaN"),
        ({"configuration": b'{"a":' * 100_000}, 6, "decoding"),
        ({"configuration": {**NEWEST, "name": "\ud800"}}, 7, "name"),
        ({"configuration": {**NEWEST, "mtu": 9}}, 7, "MTU"),
        ({"configuration": {**NEWEST, "ipam": {"subnet": "x"}}}, 7, "subnet"),
        ({"configuration": {**NEWEST, "dns": {"search": "x"}}}, 7, "search"),
        ({"configuration": {**NEWEST, "runtimeConfig": {"mac": "x"}}}, 7, "mac"),
        ({"configuration": {**NEWEST, "runtimeConfig": {"bandwidth": {"egressRate": 8}}}}, 7, "egressRate"),
        ({"configuration": {**NEWEST, "allowedSources": ["10.0.0.1/8"]}}, 7, "allowedSources"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_error_has_the_specified_code(plugin: Plugin, pod: str, change: dict[str, Any], code: int, word: str) -> None:
    error = plugin.call("ADD", pod, pod, **change).document
    assert error["code"] == code and word in error["msg"], error


@pytest.mark.release
def test_cni_path_is_optional(plugin: Plugin, pod: str) -> None:
    assert [plugin.call(verb, pod, pod, more={"CNI_PATH": ""}).status for verb in ("ADD", "CHECK", "DEL")] == [0, 0, 0]


@pytest.mark.release
def test_usual_keys_of_runtimes_cause_no_warning(plugin: Plugin, pod: str) -> None:
    runtime = {"portMappings": None, "cgroupPath": "/a", "CNIDeviceInfoFile": "/b", POD_ANNOTATIONS: {"a": "b"}}
    labels = {"cni": {"labels": [{"key": "app", "value": "web"}]}}
    configuration = {**NEWEST, "capabilities": {"ips": True}, "runtimeConfig": runtime, "args": labels}
    arguments = "IgnoreUnknown=1;K8S_POD_NAME=a;K8S_POD_UID=b;K8S_POD_INFRA_CONTAINER_ID=c;NERDCTL_CNI_DHCP_HOSTNAME=d"
    done = plugin.call("ADD", pod, pod, configuration=configuration, arguments=arguments)
    assert (done.status, done.notes) == (0, "")


@pytest.mark.release
def test_unknown_keys_are_named(plugin: Plugin, pod: str) -> None:
    configuration = {**NEWEST, "vlan": 7, "ipam": {"rangeStart": "10.32.0.9"}, "runtimeConfig": {"colour": "red"}}
    done = plugin.call("ADD", pod, pod, configuration=configuration, arguments="argA=foo")
    assert done.status == 0
    assert all(key in done.notes for key in ("vlan", "ipam.rangeStart", "runtimeConfig.colour", "argA"))


@pytest.mark.release
def test_ipam_plugin_leaves_other_keys_to_its_caller(plugin: Plugin, pod: str) -> None:
    bridge = {"type": "bridge", "isGateway": True, "ipMasq": True, "runtimeConfig": {"aliases": ["db"]}}
    configuration = {**NEWEST, **bridge, "ipam": {"type": "weave-ipam"}}
    done = plugin.call("ADD", pod, pod, name="weave-ipam", configuration=configuration)
    assert (done.status, done.notes) == (0, "")


def check(plugin: Plugin, pod: str, configuration: dict[str, Any], result: dict[str, Any]) -> Outcome:
    return plugin.call("CHECK", pod, pod, configuration={**configuration, "prevResult": result})


@pytest.mark.release
def test_previous_result_is_passed_on(plugin: Plugin, pod: str) -> None:
    previous: dict[str, Any] = {
        "interfaces": [{"name": "net0", "sandbox": f"/var/run/netns/{pod}", "pciID": "0000:04:00.5"}],
        "ips": [{"address": "192.0.2.9/24", "gateway": "192.0.2.1", "interface": 0}],
        "routes": [{"dst": "198.51.100.0/24"}],
        "dns": {"nameservers": ["192.0.2.53"]},
    }
    result = plugin.add(pod, pod, configuration={**NEWEST, "prevResult": previous})
    assert all(result[key][:1] == previous[key] for key in ("interfaces", "ips", "routes"))
    assert result["dns"] == previous["dns"]
    assert result["interfaces"][result["ips"][1]["interface"]]["name"] == "eth0"
    assert check(plugin, pod, NEWEST, result).status == 0
    run("ip", "-n", pod, "route", "del", "default")
    assert "default route" in check(plugin, pod, NEWEST, result).text


@pytest.mark.release
def test_routes_have_all_fields(plugin: Plugin, pod: str) -> None:
    routes = [
        {"dst": "192.0.2.0/24", "gw": "10.32.0.1", "mtu": 1200, "advmss": 1100, "priority": 5, "table": 1000},
        {"dst": "198.51.100.0/24", "scope": 253},
    ]
    configuration = {**NEWEST, "ipam": {"gateway": "10.32.0.1", "routes": routes}}
    result = plugin.add(pod, pod, configuration=configuration)
    assert result["routes"] == routes
    shown = " ".join(run("ip", "-n", pod, "route", "show", "table", "all").split())
    assert "192.0.2.0/24 via 10.32.0.1 dev eth0 table 1000 metric 5 mtu 1200 advmss 1100" in shown
    assert "198.51.100.0/24 dev eth0 scope link" in shown
    assert check(plugin, pod, configuration, result).status == 0


@pytest.mark.release
def test_dns_capability_replaces_the_configured_values(plugin: Plugin, pod: str) -> None:
    # containerd capitalises these keys.
    runtime = {"dns": {"Servers": ["10.96.0.10"], "Searches": ["svc.local"], "Options": None}}
    configuration = {**NEWEST, "dns": {"nameservers": ["192.0.2.53"], "domain": "a"}, "runtimeConfig": runtime}
    expected = {"nameservers": ["10.96.0.10"], "search": ["svc.local"], "domain": "a"}
    assert plugin.add(pod, pod, configuration=configuration)["dns"] == expected


@pytest.mark.release
@pytest.mark.parametrize(("rate", "shown"), [(8_000_000, "8Mbit"), (64_000, "64Kbit"), (30_000_000_000, "30Gbit")])
def test_bandwidth_is_limited_both_ways(node: Cluster, plugin: Plugin, pod: str, rate: int, shown: str) -> None:
    limits = {"IngressRate": rate, "IngressBurst": 2**32 - 1, "egressRate": 2_000_000, "egressBurst": 1600}
    result = plugin.add(pod, pod, configuration={**NEWEST, "runtimeConfig": {"bandwidth": limits}})
    host, port = node.underlay.host(1).namespace, result["interfaces"][1]["name"]
    assert f"rate {shown}" in run("tc", "-n", host, "qdisc", "show", "dev", port)
    assert "rate 2Mbit" in run("tc", "-n", pod, "qdisc", "show", "dev", "eth0")
    run("ip", "netns", "exec", pod, "ping", "-c1", "-s1300", "-w20", result["ips"][0]["gateway"])


@pytest.mark.parametrize(
    ("annotation", "pod_namespace", "permitted"),
    [
        ("10.48.0.5, 10.48.0.8/30 00:00:5E:00:01:07", "web", True),
        ("192.0.2.1", "other", True),
        ("any", "vms", True),
        ("fd00::/8", "vms", True),
        ("10.48.0.5", "other", False),
        ("10.48.0.5", "", False),
        ("10.48.0.0/23", "web", False),
        ("::a30:0/120", "web", False),
        (MAC, "web", False),
        ("any", "web", False),
    ],
)
def test_annotation_counts_only_where_permitted(annotation: str, pod_namespace: str, permitted: bool) -> None:
    table = {"web": ["10.48.0.0/24", "00:00:5e:00:01:07"], "vms": ["any"], "*": ["192.0.2.1"]}
    configuration = {"annotationSources": table, "runtimeConfig": {POD_ANNOTATIONS: {ALLOWED_SOURCES: annotation}}}
    document = decode_config(json.dumps(configuration).encode())[1]
    if permitted:
        assert any(read_options("1.0.0", document, f"K8S_POD_NAMESPACE={pod_namespace}").exemption)
    else:
        with pytest.raises(CniError, match="is not permitted"):
            read_options("1.0.0", document, f"K8S_POD_NAMESPACE={pod_namespace}")


def test_permission_or_args_alone_exempt_nothing() -> None:
    document = {"annotationSources": {"*": ["any"]}, "args": {"cni": {"allowedSources": ["any"]}}}
    assert not any(read_options("1.0.0", document, "K8S_POD_NAMESPACE=web").exemption)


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
