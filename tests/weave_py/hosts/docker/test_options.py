"""Every option of Docker and Compose is in the manual's table, and the plugin does what the table states.

The lists are from Docker 28's commands, the Compose specification's schema, and libnetwork's labels and drivers.
tests/weave_py/hosts/docker/test_options_engine.py tries the options that the engine itself applies.
"""

import re

import pytest

from tests.weave_py.hosts.docker.driver import call, plugin
from tests.weave_py.hosts.docker.engine import FakeNetworkStore
from tests.weave_py.hosts.docker.manual import TABLE
from weave_py.hosts.docker.errors import PluginError
from weave_py.hosts.docker.names import _is_valid
from weave_py.hosts.docker.options import MTU, NetworkOptions, parse_options
from weave_py.hosts.docker.pools import parse_pool

DOCKER = "com.docker.network."
FLAGS = (
    *("--attachable", "--aux-address", "--config-from", "--config-only", "--driver", "--gateway", "--ingress"),
    *("--internal", "--ip-range", "--ipam-driver", "--ipam-opt", "--ipv4", "--ipv6", "--label", "--opt", "--scope"),
    *("--subnet", "--alias", "--driver-opt", "--gw-priority", "--ip", "--ip6", "--link", "--link-local-ip"),
    *("--network-alias", "--mac-address", "--publish", "--expose"),
)
COMPOSE_KEYS = (
    *("name", "driver", "driver_opts", "ipam.driver", "subnet", "ip_range", "gateway", "aux_addresses", "ipam.options"),
    *("external", "internal", "enable_ipv4", "enable_ipv6", "attachable", "labels", "aliases", "interface_name"),
    *("ipv4_address", "ipv6_address", "link_local_ips", "mac_address", "priority", "gw_priority"),
)
APPLIED = {
    "works.weave.multicast": ("true", {"multicast": True}),
    "works.weave.hairpin": ("false", {"hairpin": False}),
    "works.weave.foreign-ipam": ("", {"foreign_addresses": True}),
    f"{DOCKER}driver.mtu": ("1200", {"mtu": 1200}),
    f"{DOCKER}container_iface_prefix": ("mesh", {"interface_prefix": "mesh"}),
    f"{DOCKER}advertise_addr_nmsgs": ("1", {}),
    f"{DOCKER}advertise_addr_ms": ("100", {}),
    f"{DOCKER}enable_ipv4": ("true", {}),
    f"{DOCKER}enable_ipv6": ("false", {}),
}
_BRIDGE = ("name", "enable_ip_masquerade", "gateway_mode_ipv4", "gateway_mode_ipv6", "enable_icc", "inhibit_ipv4")
REFUSED = (
    *(f"{DOCKER}bridge.{name}" for name in (*_BRIDGE, "host_binding_ipv4", "trusted_host_interfaces")),
    *(f"{DOCKER}host_ipv4", f"{DOCKER}host_ipv6", f"{DOCKER}driver.overlay.vxlanid_list", "encrypted"),
    *("parent", "macvlan_mode", "ipvlan_mode", "ipvlan_flag"),
)


async def create_network(made, given, **engine):
    options = {f"{DOCKER}enable_ipv6": False, f"{DOCKER}generic": given, **engine}
    return (await call(made, "NetworkDriver.CreateNetwork", NetworkID="n", Options=options))[1].get("Err", "")


async def create_endpoint(made, given):
    options = {f"{DOCKER}portmap": [], f"{DOCKER}endpoint.macaddress": "AgAAAAAH", **given}
    arguments = {"NetworkID": "n", "EndpointID": "e", "Interface": {}, "Options": options}
    return (await call(made, "NetworkDriver.CreateEndpoint", **arguments))[1].get("Err", "")


def test_table_has_every_flag_and_key():
    assert not {*FLAGS, *COMPOSE_KEYS} - TABLE.keys()


@pytest.mark.parametrize("name", APPLIED)
async def test_network_option_is_applied(name):
    value, fields = APPLIED[name]
    async with plugin(networks=(networks := FakeNetworkStore())) as (made, _):
        assert (TABLE[name], await create_network(made, {name: value})) == ("applied", "")
        assert networks.known["n"] == NetworkOptions(strict=True, **fields)


@pytest.mark.parametrize("name", REFUSED)
async def test_network_option_is_refused_with_its_name(name):
    assert TABLE[re.sub(r"(?<=bridge\.).*", "*", name)] == "refused"
    async with plugin(networks=(networks := FakeNetworkStore())) as (made, _):
        assert re.fullmatch(f"option {name} is not supported: .+", await create_network(made, {name: "true"}))
        assert not networks.known


@pytest.mark.parametrize(
    ("name", "value", "ipv6", "reason"),
    [
        ("driver.mtu", "1450", False, "the mesh's MTU of 1376"),
        ("driver.mtu", "67", False, "IPv4 needs 68"),
        ("driver.mtu", "1200", True, "IPv6 needs 1280"),
        ("driver.mtu", "-1", False, "give a number"),
        pytest.param("driver.mtu", "9" * 10_000, False, "give a number", id="huge"),
        ("container_iface_prefix", "a/b", False, "at most 13"),
        pytest.param("container_iface_prefix", "\ud800\n", False, "at most 13", id="surrogate"),
        ("enable_ipv6", "true", False, "use --ipv6"),
    ],
)
async def test_invalid_value_is_refused_in_one_line(name, value, ipv6, reason):
    async with plugin() as (made, _):
        refusal = await create_network(made, {DOCKER + name: value}, **{f"{DOCKER}enable_ipv6": ipv6})
    assert name in refusal and reason in refusal
    assert refusal.isprintable() and len(refusal) < 300


async def test_ipam_option_is_refused():
    async with plugin() as (made, _):
        _, answer = await call(made, "IpamDriver.RequestPool", Options={"foo": "bar"})
    assert (TABLE["--ipam-opt"], "--ipam-opt foo is not supported" in answer["Err"]) == ("refused", True)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        (f"{DOCKER}endpoint.ifname", "mesh0"),
        (f"{DOCKER}endpoint.sysctls", "net.ipv4.conf.IFNAME.log_martians=1,net.ipv6.conf.IFNAME.accept_ra=2"),
        (f"{DOCKER}driver.mtu", "1200"),
        ("foo", "bar"),
    ],
)
async def test_endpoint_option_is_refused_except_on_a_network_of_an_earlier_release(name, value, caplog):
    async with plugin() as (made, _):
        assert await create_endpoint(made, {name: value}) == ""
        assert f"ignored: option {name}" in caplog.text
        await create_network(made, {})
        assert (await create_endpoint(made, {name: value})).startswith(f"option {name} ")


async def test_options_that_engines_apply_or_add_are_not_refused(caplog):
    given = {f"{DOCKER}endpoint.sysctls": "net.ipv6.conf.IFNAME.accept_ra_mtu=0", f"{DOCKER}endpoint.later": "x"}
    async with plugin() as (made, _):
        await create_network(made, {})
        assert await create_endpoint(made, given) == ""
    assert (caplog.text.count("ignored: "), "endpoint.later" in caplog.text) == (1, True)


@pytest.mark.parametrize(
    ("mtu", "bridge_mtu", "accepted"),
    [(0, 1376, True), (67, 1376, False), (68, 1376, True), (1376, 1376, True), (1377, 1376, False), (9000, 0, True)],
)
def test_mtu_is_the_default_or_between_the_minimum_and_that_of_the_mesh(mtu, bridge_mtu, accepted: bool) -> None:
    _, problems = parse_options({MTU: str(mtu)}, bridge_mtu)
    assert (not problems) == accepted


def test_name_of_254_bytes_with_labels_of_63_is_the_longest_valid_one() -> None:
    longest = ("a" * 63 + ".") * 3 + "b" * 61 + "."
    assert [_is_valid(name) for name in (longest, f"{longest[:-1]}b.", "a" * 64 + ".")] == [True, False, False]


def test_pool_id_of_another_driver_is_refused() -> None:
    with pytest.raises(PluginError, match="Unrecognized pool ID"):
        parse_pool("other-10.32.0.0/12-10.32.0.0/12", "10.32.0.0/12")
