"""The network plugin without an engine: captured calls of Docker 20.10 and 28.5 are answered as Weave Net 2.8 did,
but for its faults."""

import asyncio
import json
from ipaddress import IPv4Address, IPv4Network
from unittest.mock import AsyncMock, Mock

import pytest

from tests.weave_py.hosts.docker.driver import LOG, call, plugin
from tests.weave_py.hosts.docker.engine import FakeEndpoints, FakeNetworkStore, captured
from tests.weave_py.hosts.docker.stand_in import stand_in, until
from tests.weave_py.router.containers.simulated_host import create_table
from weave_py.hosts.docker import allocation
from weave_py.hosts.docker.engine import Engine
from weave_py.hosts.docker.interfaces import EngineState
from weave_py.hosts.docker.networks import NetworkReconciler, adopt_anonymous_leases
from weave_py.hosts.docker.options import NetworkOptions
from weave_py.hosts.docker.plugin import NetworkDriver
from weave_py.shared.ipam.inet6 import FamilyConfig
from weave_py.shared.ipam.interfaces import Cidr
from weave_py.shared.ipam.ranges import Subnet

POOL = "weave-10.32.0.0/12-10.32.0.0/12"


async def request_address(made, address="", name=""):
    """Request an address for a container, and return the plugin's response."""
    options = {"com.docker.network.endpoint.name": name} if name else None
    return await call(made, "IpamDriver.RequestAddress", PoolID=POOL, Address=address, Options=options)


# The calls that we refuse although Weave Net 2.8 did not, or refuse differently: our message by step and call.
FIXED = {
    ("run-ip-again", "IpamDriver.RequestAddress"): "address 10.32.5.5 is in use on this host",
    ("net-noipam", "NetworkDriver.CreateNetwork"): "add --ipam-driver weavemesh",
    ("net-v6b", "NetworkDriver.CreateNetwork"): "add --ipam-driver weavemesh",
    ("net-v6", "IpamDriver.RequestPool"): "start all routers with --ipalloc-range6",
    ("net-opt", "NetworkDriver.CreateNetwork"): 'unrecognized value "maybe" for option works.weave.multicast; option',
    ("net-opt2", "NetworkDriver.CreateNetwork"): "option foo is not supported",
}
# Steps that depend on one of those responses of Weave Net.
SKIPPED = ("run-noipam", "run-v6b")


def meaningful(document):
    """Remove Go's empty fields, and values that are random."""
    found = {name: value for name, value in document.items() if value not in ("", None, False)}
    if isinstance(found.get("Interface"), dict):
        found["Interface"] = {}
    if isinstance(found.get("StaticRoutes"), list):
        found["StaticRoutes"] = [{n: v for n, v in row.items() if v != ""} for row in found["StaticRoutes"]]
    if isinstance(found.get("InterfaceName"), dict):
        found["InterfaceName"] = {n: v for n, v in found["InterfaceName"].items() if v}
    return found


# The network `weave` of the second capture was made before it begins.
EARLIER = {"60f558d7121cb248a14860f868ccfdaed62bdeb4227511444e3c416e00e11cb5": NetworkOptions(multicast=True)}


@pytest.mark.parametrize(
    ("file", "networks"), [("plugin-2.8-engine-20.10.json", {}), ("plugin-2.8-engine-28.5.json", EARLIER)]
)
async def test_captured_calls_get_the_responses_of_weave_net(file, networks):
    fixed = set()
    async with plugin(networks=FakeNetworkStore(dict(networks))) as (made, _):
        for each in captured(file):
            if each.step in SKIPPED or each.call.endswith("GetCapabilities"):
                continue
            status, answer = await made.handle_call(each.call, each.body)
            text = FIXED.get((each.step, each.call))
            if text is not None and (status, text in str(answer.get("Err"))) == (500, True):
                fixed.add((each.step, each.call))
                continue
            assert (each.step, each.call, status) == (each.step, each.call, each.status)
            if each.call != "IpamDriver.RequestAddress":
                assert meaningful(answer) == meaningful(each.answer), (each.step, each.call)
            else:
                assert answer["Address"].partition("/")[2] == each.answer["Address"].partition("/")[2]
    assert fixed == set(FIXED)


async def test_released_address_is_freed_unless_a_port_has_it():
    async with plugin(ports := FakeEndpoints()) as (made, ipam):
        status, answer = await call(made, "IpamDriver.RequestAddress", PoolID=POOL, Address="", Options=None)
        assert (status, answer) == (200, {"Address": "10.32.0.1/12"})
        again = await call(made, "IpamDriver.RequestAddress", PoolID=POOL, Address="")
        assert again[1] == {"Address": "10.32.0.2/12"}
        ports.create("n", "e" * 64, "10.32.0.2/12", "")
        for address in ("10.32.0.1", "10.32.0.2"):
            assert await call(made, "IpamDriver.ReleaseAddress", PoolID=POOL, Address=address) == (200, {})
        # An interface still has one of them, although the engine released it.
        held = [str(cidr) for each in ipam.owned().values() for cidr in each.cidrs]
        assert held == ["10.32.0.2/12"]


async def test_pending_address_without_a_port_expires(monkeypatch):
    monkeypatch.setattr(allocation, "TIMING", allocation.TIMING._replace(pending_address=0.2))
    async with plugin() as (made, ipam):
        begun = asyncio.get_running_loop().time()
        for _ in range(2):
            assert (await request_address(made, "10.32.0.9"))[0] == 200
        assert asyncio.get_running_loop().time() - begun >= 0.2
        assert len(ipam.owned()) == 1


async def test_request_for_a_pending_address_waits_for_its_endpoint():
    """Containers start side by side, as in compose: one with any address, the other with `--ip`."""
    async with plugin(ports := FakeEndpoints()) as (made, _):
        assert (await request_address(made))[1] == {"Address": "10.32.0.1/12"}
        others = [asyncio.ensure_future(request_address(made, "10.32.0.1")) for _ in range(2)]
        await asyncio.sleep(0.1)
        assert not any(other.done() for other in others)
        interface = {"Address": "10.32.0.1/12", "MacAddress": ""}
        await call(made, "NetworkDriver.CreateEndpoint", NetworkID="n", EndpointID="e" * 64, Interface=interface)
        for status, answer in await asyncio.gather(*others):
            assert (status, "is in use on this host, at vethwleeeeeeeee" in answer["Err"]) == (500, True)
        ports.delete("e" * 64)
        # Of several that ask at the same time, one gets it.
        both = [asyncio.ensure_future(request_address(made, "10.32.0.1")) for _ in range(2)]
        await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
        await asyncio.sleep(0.1)
        assert [one.done() for one in both].count(True) == 1
        for one in both:
            one.cancel()


async def test_network_broadcast_and_host_addresses_are_refused():
    async with plugin() as (made, ipam):
        await ipam.claim("weave:expose", Cidr.parse("10.32.0.7/12"))
        for address, text in (
            ("10.32.0.0", "first or last"),
            ("10.47.255.255", "first or last"),
            ("10.32.0.7", "expose"),
        ):
            status, answer = await request_address(made, address)
            assert (status, text in answer["Err"]) == (500, True), answer
        assert list(ipam.owned()) == ["weave:expose"]


async def test_static_address_takes_over_only_the_lease_of_an_ended_container():
    fetch_state = AsyncMock(return_value=EngineState(stopped=["ended"]))
    async with plugin(FakeEndpoints(floating={"10.32.0.8": "vethwl1"}), fetch_state=fetch_state) as (made, ipam):
        await ipam.claim("unknown", Cidr.parse("10.32.0.6/12"), is_container=True)
        assert "as unknown" in (await request_address(made, "10.32.0.6"))[1]["Err"]
        await ipam.claim("machine", Cidr.parse("10.32.0.7/12"))
        await ipam.claim("keepalived", Cidr.parse("10.32.0.8/12"), is_container=True)
        await ipam.claim("ended", Cidr.parse("10.32.0.9/12"), is_container=True)
        assert "as machine" in (await request_address(made, "10.32.0.7"))[1]["Err"]
        assert "at vethwl1" in (await request_address(made, "10.32.0.8"))[1]["Err"]
        assert await request_address(made, "10.32.0.9") == (200, {"Address": "10.32.0.9/12"})
        assert {"machine", "keepalived"} < ipam.owned().keys()


async def test_restarted_container_gets_its_previous_address():
    """By its name, which Docker 29 sends; on other engines a request just after a release is taken for a restart."""
    async with plugin(ports := FakeEndpoints()) as (made, ipam):
        for name in ("one", "two", "three"):
            ports.create("n", name, (await request_address(made, name=name))[1]["Address"], "")
        for name, address in (("one", 1), ("two", 2), ("three", 3)):
            ports.delete(name)
            await call(made, "IpamDriver.ReleaseAddress", PoolID=POOL, Address=f"10.32.0.{address}")
        assert not ipam.owned()
        found = [(await request_address(made, name=name))[1]["Address"] for name in ("three", "one", "four", "two")]
        assert found == ["10.32.0.3/12", "10.32.0.1/12", "10.32.0.2/12", "10.32.0.4/12"]

        await call(made, "IpamDriver.ReleaseAddress", PoolID=POOL, Address="10.32.0.1")
        await call(made, "IpamDriver.ReleaseAddress", PoolID=POOL, Address="10.32.0.3")

    async with plugin() as (made, ipam):
        for address in range(1, 4):
            assert (await request_address(made))[1]["Address"] == f"10.32.0.{address}/12"
        for address in (1, 3):
            await call(made, "IpamDriver.ReleaseAddress", PoolID=POOL, Address=f"10.32.0.{address}")
        assert [(await request_address(made))[1]["Address"] for _ in range(2)] == ["10.32.0.3/12", "10.32.0.1/12"]


async def test_released_static_address_is_not_offered_to_the_next_container():
    """When the engine restarts, it stops all containers and starts them in any order."""
    async with plugin() as (made, _):
        static = {"PoolID": POOL, "Address": "10.32.0.50"}
        await call(made, "IpamDriver.RequestAddress", **static)
        await call(made, "IpamDriver.ReleaseAddress", **static)
        assert (await request_address(made))[1]["Address"] == "10.32.0.1/12"
        assert (await call(made, "IpamDriver.RequestAddress", **static))[1]["Address"] == "10.32.0.50/12"


@pytest.mark.parametrize("holder", ["docker::1", "10.32.0.50", "c" * 64])
@pytest.mark.parametrize("kind", ["unknown", "static", "dynamic"])
async def test_inherited_address_is_offered_only_if_the_engine_calls_it_dynamic(holder, kind):
    address = "10.32.0.50"
    endpoint = {"IPAddress": address, "IPAMConfig": {"IPv4Address": address} if kind == "static" else None}
    async with plugin() as (made, ipam):
        await ipam.claim(holder, ipam.parse_cidr(f"{address}/12"), is_container=True)
        if kind != "unknown":
            await made.ipam.allocator.classify_addresses({"NetworkSettings": {"Networks": {"weave": endpoint}}})
        await call(made, "IpamDriver.ReleaseAddress", PoolID=POOL, Address=address)
        assert ((await request_address(made))[1]["Address"] == f"{address}/12") == (kind == "dynamic")


@pytest.mark.parametrize("ip_range", ["10.32.0.0/30", "10.32.0.2/31"])
async def test_static_address_is_given_to_others_last_after_a_reboot(ip_range):
    flags, pool = {}, f"weave-10.32.0.0/12-{ip_range}"
    store = Mock(flag=flags.get, set_flag=flags.__setitem__)
    low, high = map(str, IPv4Network(ip_range).hosts())
    async with plugin(store=store) as (made, _):
        for name in ("RequestAddress", "ReleaseAddress"):
            await call(made, f"IpamDriver.{name}", PoolID=pool, Address=low)
    async with plugin(store=store) as (made, ipam):
        assert (await call(made, "IpamDriver.RequestAddress", PoolID=pool))[1]["Address"] == f"{high}/12"
        assert ipam.find_holder(IPv4Address(low)) is None


async def test_static_address_of_a_container_that_stopped_under_an_earlier_release_is_avoided():
    networks = {text: {"IPAMConfig": {"IPv4Address": text}} for text in ("", "invalid", "10.32.0.1")}
    async with plugin() as (made, _):
        await made.ipam.allocator.record_static_addresses({"NetworkSettings": {"Networks": networks}})
        assert (await request_address(made))[1]["Address"] == "10.32.0.2/12"


async def test_former_static_address_is_given_out_if_no_other_is_free():
    pool = "weave-10.32.0.0/12-10.32.0.0/30"
    async with plugin() as (made, _):
        for name in ("RequestAddress", "ReleaseAddress"):
            await call(made, f"IpamDriver.{name}", PoolID=pool, Address="10.32.0.1")
        for address in ("10.32.0.2/12", "10.32.0.1/12"):
            assert (await call(made, "IpamDriver.RequestAddress", PoolID=pool))[1]["Address"] == address


async def test_earlier_releases_address_outside_the_ip_range_is_not_offered():
    async with plugin() as (made, ipam):
        pool = "weave-10.32.0.0/12-10.32.1.0/24"
        await ipam.claim("docker::1", ipam.parse_cidr("10.32.0.50/12"), is_container=True)
        await call(made, "IpamDriver.ReleaseAddress", PoolID=pool, Address="10.32.0.50")
        assert (await call(made, "IpamDriver.RequestAddress", PoolID=pool))[1]["Address"] == "10.32.1.1/12"


async def test_containers_get_their_stored_addresses_after_a_power_failure():
    """The state file has them; neither the engine nor the router released them."""
    async with plugin() as (made, ipam):
        for name in ("one", "two"):
            await request_address(made, name=name)
        again = NetworkDriver(create_table(ipam), FakeEndpoints(), FakeNetworkStore(), LOG)
        assert [(await request_address(again, name=name))[1]["Address"] for name in ("two", "three", "one")] == [
            "10.32.0.2/12", "10.32.0.3/12", "10.32.0.1/12"
        ]  # fmt: skip


async def test_response_does_not_repeat_a_requested_mac():
    async with plugin(ports := FakeEndpoints()) as (made, _):
        for asked, expected in (("", {"MacAddress": "2a:00:00:00:00:01"}), ("02:00:00:00:00:07", {})):
            interface = {"Address": "10.32.0.1/12", "AddressIPv6": "", "MacAddress": asked}
            arguments = {"NetworkID": "n", "EndpointID": f"e{asked}", "Interface": interface}
            assert await call(made, "NetworkDriver.CreateEndpoint", **arguments) == (200, {"Interface": expected})
        assert ports.macs["e02:00:00:00:00:07"] == "02:00:00:00:00:07"


async def test_gateway_can_be_reserved_twice_and_goes_to_no_container():
    options = {"RequestAddressType": "com.docker.network.gateway"}
    async with plugin() as (made, _):
        for _ in range(2):
            arguments = {"PoolID": POOL, "Address": "10.32.0.1", "Options": options}
            assert await call(made, "IpamDriver.RequestAddress", **arguments) == (200, {"Address": "10.32.0.1/12"})
        answer = await call(made, "IpamDriver.RequestAddress", PoolID=POOL, Address="")
        assert answer[1] == {"Address": "10.32.0.2/12"}
        assert "gateway" in (await request_address(made, "10.32.0.1"))[1]["Err"]


async def test_anonymous_lease_is_taken_over_only_after_the_engine_has_listed_and_dropped_its_endpoint(tmp_path):
    """Weave Net's plugin leases anonymously, but so may any client of the API."""
    keeper, endpoints = NetworkReconciler("", None, None, LOG), {}
    async with stand_in(tmp_path) as server, plugin(fetch_state=lambda: keeper.fetch_state(engine)) as (made, ipam):
        engine = Engine(server.path)
        server.networks.append({"Id": "n", "IPAM": {"Driver": "weavemesh"}, "Containers": endpoints})
        await ipam.claim("10.32.0.9", Cidr.parse("10.32.0.9/12"))
        await adopt_anonymous_leases(ipam, engine)
        assert "as 10.32.0.9" in (await request_address(made, "10.32.0.9"))[1]["Err"]

        endpoints["c"] = {"IPv4Address": "10.32.0.9/12"}
        await adopt_anonymous_leases(ipam, engine)
        await until(lambda: ipam.owned()["10.32.0.9"].is_container)
        assert "another of Docker's containers" in (await request_address(made, "10.32.0.9"))[1]["Err"]

        endpoints.clear()
        server.refused["/networks"] = "busy"
        assert "unable to tell" in (await request_address(made, "10.32.0.9"))[1]["Err"]
        server.refused.clear()
        assert await request_address(made, "10.32.0.9") == (200, {"Address": "10.32.0.9/12"})


@pytest.mark.parametrize(
    ("name", "body", "text"),
    [
        ("IpamDriver.RequestAddress", b"{", "is not JSON"),
        ("IpamDriver.RequestAddress", b"[]", "is not a JSON object"),
        ("IpamDriver.RequestAddress", b'{"PoolID": 5}', "PoolID is not a printable string"),
        ("IpamDriver.RequestAddress", b'{"PoolID": "docker-1"}', "Unrecognized pool ID: docker-1"),
        ("IpamDriver.RequestPool", b'{"Pool": "10.32.0.0/33"}', "invalid subnet 10.32.0.0/33"),
        ("IpamDriver.RequestPool", b'{"Pool": "10.40.0.0/16", "SubPool": "10.32.0.0/24"}', "is not inside --subnet"),
        ("NetworkDriver.CreateEndpoint", b"{}", "Not supported"),
        ("NetworkDriver.CreateEndpoint", b'{"Interface": {"Address": "x"}}', "x is not an IPv4 address"),
        ("NetworkDriver.CreateEndpoint", b'{"Interface": {"MacAddress": "01:00:5e:00:00:01"}}', "unicast"),
        ("NetworkDriver.DeleteEndpoint", b'{"EndpointID": "\\ud800"}', "EndpointID is not a printable string"),
        ("IpamDriver.RequestAddress", b'{"PoolID": "weave-:-:"}', "invalid subnet :"),
        ("IpamDriver.ReleaseAddress", b'{"PoolID": "\xff"}', "is not JSON"),
        pytest.param("IpamDriver.RequestPool", b"[" * 100_000, "is not JSON", id="nested"),
    ],
)
async def test_malformed_call_gets_an_error_response(name, body, text):
    async with plugin() as (made, _):
        status, answer = await made.handle_call(name, body)
        assert status == 500
        assert text in answer["Err"]


async def test_ipam_calls_fail_without_an_allocation_range():
    made = NetworkDriver(create_table(), FakeEndpoints(), FakeNetworkStore(), LOG)
    status, answer = await made.handle_call("IpamDriver.RequestPool", b"{}")
    assert (status, "--ipalloc-range" in answer["Err"]) == (500, True)
    assert (await made.handle_call("NetworkDriver.Nonsense", b""))[0] == 404


async def test_ipv6_address_is_derived_from_the_ipv4_address():
    families = FamilyConfig.parse("fd12::/64", "").resolve_families(Subnet.parse("10.32.0.0/12"), None)
    async with plugin(families=families) as (made, _):
        _, pool = await call(made, "IpamDriver.RequestPool", V6=True)
        assert pool["Pool"] == "fd12::a20:0/108"
        _, whole = await call(made, "IpamDriver.RequestPool", V6=True, Pool="fd12::/64")
        assert whole["PoolID"] == "weave-fd12::/64-fd12::/64"
        code, response = await call(made, "IpamDriver.RequestPool", V6=True, Pool="fd77::/64")
        assert code == 500 and "--subnet fd12::/64" in response["Err"]

        options = {"com.docker.network.endpoint.macaddress": "02:00:00:00:00:07"}
        _, four = await call(made, "IpamDriver.RequestAddress", PoolID=POOL, Options=options)
        _, six = await call(made, "IpamDriver.RequestAddress", PoolID=whole["PoolID"], Options=options)
        assert (four["Address"], six["Address"]) == ("10.32.0.1/12", "fd12::a20:1/64")
        asked = {"PoolID": whole["PoolID"], "Options": options}
        code, response = await call(made, "IpamDriver.RequestAddress", Address="fd12::9", **asked)
        assert code == 500 and "give fd12::a20:1" in response["Err"]
        code, response = await call(made, "IpamDriver.RequestAddress", PoolID=whole["PoolID"])
        assert code == 500 and "create the network with both" in response["Err"]
        assert await call(made, "IpamDriver.ReleaseAddress", PoolID=whole["PoolID"], Address="fd12::a20:1") == (200, {})


async def test_endpoints_that_are_not_moved_do_not_block_other_calls():
    ports = FakeEndpoints(unmoved={f"e{number}" for number in range(100)})
    async with plugin(ports) as (made, _):
        for endpoint in sorted(ports.unmoved):
            await call(made, "NetworkDriver.Join", NetworkID="n", EndpointID=endpoint, SandboxKey="/sandbox")
        interface = {"Address": "10.32.0.1/12", "MacAddress": ""}
        async with asyncio.timeout(5):
            await call(made, "NetworkDriver.CreateEndpoint", NetworkID="n", EndpointID="e", Interface=interface)
            while min(ports.attempts[endpoint] for endpoint in ports.unmoved) < 2:
                await asyncio.sleep(0.01)
        # An aborted start ends with this call.
        await call(made, "NetworkDriver.DeleteEndpoint", NetworkID="n", EndpointID="e1")
        ports.unmoved.remove("e2")
        async with asyncio.timeout(5):
            while ports.attempts["e3"] < 4:
                await asyncio.sleep(0.01)
            before = ports.attempts.copy()
            while ports.attempts["e3"] < 8:
                await asyncio.sleep(0.01)
        assert (ports.attempts["e1"], ports.attempts["e2"]) == (before["e1"], before["e2"])


async def test_endpoint_of_a_slow_start_is_awaited_for_minutes(monkeypatch):
    ports, loop = FakeEndpoints(unmoved={"slow"}), asyncio.get_running_loop()
    async with plugin(ports) as (made, _):
        await call(made, "NetworkDriver.Join", NetworkID="n", EndpointID="slow", SandboxKey="/sandbox")
        await until(lambda: ports.attempts["slow"])
        read_time, before = loop.time, ports.attempts["slow"]
        monkeypatch.setattr(loop, "time", lambda: read_time() + 600)
        await until(lambda: ports.attempts["slow"] > before + 3)


GATEWAY = {"RequestAddressType": "com.docker.network.gateway"}
IPV6 = FamilyConfig.parse("fd12::/64", "").resolve_families(Subnet.parse("10.32.0.0/12"), None)


def pools(*subnets):
    return [{"AddressSpace": "weavelocal", "Pool": subnet} for subnet in subnets]


async def test_auxiliary_address_is_held_for_the_life_of_its_network():
    async with plugin() as (made, ipam):
        await call(made, "IpamDriver.RequestPool", Pool="10.32.0.0/12")
        assert await request_address(made, "10.32.0.1") == (200, {"Address": "10.32.0.1/12"})
        await call(made, "NetworkDriver.CreateNetwork", NetworkID="n", IPv4Data=pools("10.32.0.0/12"))
        # Only the addresses of containers are freed when no port has them.
        assert [held.is_container for held in ipam.owned().values()] == [False]
        assert "weave:aux:10.32.0.1" in (await request_address(made, "10.32.0.1"))[1]["Err"]
        # An engine that knows the driver from Weave Net sends no options for a container either.
        await request_address(made, "10.32.0.9")
        await call(made, "IpamDriver.ReleaseAddress", PoolID=POOL, Address="10.32.0.1")
        assert [held.is_container for held in ipam.owned().values()] == [True]


@pytest.mark.parametrize("options", [GATEWAY, None], ids=["gateway", "auxiliary"])
async def test_ipv6_address_of_a_network_is_reserved_with_its_ipv4_address(options):
    async with plugin(families=IPV6) as (made, ipam):
        pool = (await call(made, "IpamDriver.RequestPool", V6=True, Pool="fd12::/64"))[1]["PoolID"]
        for address in ("fd12::1", "fd12::a20:1"):
            answer = await call(made, "IpamDriver.RequestAddress", PoolID=pool, Address=address, Options=options)
            assert answer == (200, {"Address": f"{address}/64"})
        assert [str(cidr.addr) for held in ipam.owned().values() for cidr in held.cidrs] == ["10.32.0.1"]
        await call(made, "IpamDriver.ReleaseAddress", PoolID=pool, Address="fd12::a20:1")
        assert not ipam.owned()


async def test_new_network_without_an_ipv6_subnet_follows_its_ipv4_subnet():
    async with plugin(families=IPV6) as (made, _):
        four = (await call(made, "IpamDriver.RequestPool", Pool="10.40.0.0/24"))[1]["PoolID"]
        new = (await call(made, "IpamDriver.RequestPool", V6=True))[1]["PoolID"]
        options = {"com.docker.network.endpoint.macaddress": "02:00:00:00:00:07"}
        await call(made, "IpamDriver.RequestAddress", PoolID=four, Address="10.40.0.7", Options=options)
        for pool, length in ((new, 120), ("weave-fd12::a20:0/108-fd12::a20:0/108", 108)):
            answer = await call(made, "IpamDriver.RequestAddress", PoolID=pool, Options=options)
            assert answer == (200, {"Address": f"fd12::a28:7/{length}"})


@pytest.mark.parametrize(
    ("part", "addresses"), [("10.45.0.7/32", ["10.45.0.7"]), ("10.45.0.6/31", ["10.45.0.6", "10.45.0.7"])]
)
async def test_every_address_of_a_small_range_is_allocated(part, addresses):
    async with plugin(ports := FakeEndpoints()) as (made, ipam):
        pool = (await call(made, "IpamDriver.RequestPool", Pool="10.45.0.0/24", SubPool=part))[1]["PoolID"]
        for address in addresses:
            assert await call(made, "IpamDriver.RequestAddress", PoolID=pool) == (200, {"Address": f"{address}/24"})
            ports.create("n", address, f"{address}/24", "")
        _, answer = await call(made, "IpamDriver.RequestAddress", PoolID=pool)
        assert f"--ip-range {part} has no free address" in answer["Err"]

        # An address that was allocated by other means stays with its holder, even without a port.
        ports.delete("10.45.0.7")
        await call(made, "IpamDriver.ReleaseAddress", PoolID=pool, Address="10.45.0.7")
        await ipam.claim("machine", Cidr.parse("10.45.0.7/24"))
        assert "as machine" in (await call(made, "IpamDriver.RequestAddress", PoolID=pool))[1]["Err"]


@pytest.mark.parametrize("holder", ["weave:expose", "10.32.0.7", "container"])
async def test_removed_network_does_not_free_the_lease_that_had_its_gateway(holder):
    async with plugin() as (made, ipam):
        await ipam.claim(holder, Cidr.parse("10.32.0.7/12"), is_container=holder == "container")
        for name in ("RequestAddress", "ReleaseAddress"):
            assert (await call(made, f"IpamDriver.{name}", PoolID=POOL, Address="10.32.0.7", Options=GATEWAY))[0] == 200
        assert list(ipam.owned()) == [holder]


async def test_subnet_outside_the_range_serves_only_fixed_addresses(caplog):
    async with plugin() as (made, _):
        pool = (await call(made, "IpamDriver.RequestPool", Pool="10.2.0.0/24"))[1]["PoolID"]
        await call(made, "NetworkDriver.CreateNetwork", NetworkID="n", IPv4Data=pools("10.2.0.0/24"))
        assert "--ipalloc-range 10.32.0.0/12" in caplog.text
        assert "--ipalloc-range" in (await call(made, "IpamDriver.RequestAddress", PoolID=pool))[1]["Err"]
        assert (await call(made, "IpamDriver.RequestAddress", PoolID=pool, Address="10.2.0.5"))[0] == 200


async def test_repeated_request_for_the_default_pool_gets_one_that_the_engine_accepts():
    async with plugin() as (made, _):
        answers = [(await call(made, "IpamDriver.RequestPool"))[1] for _ in range(2)]
        assert [(each["PoolID"], each["Pool"]) for each in answers] == [(POOL, "10.32.0.0/12"), (POOL, "0.0.0.0/0")]


@pytest.mark.parametrize(
    ("four", "six", "text"),
    [
        (["10.40.0.0/24"], ["fd12::/64"], ""),
        (["10.40.0.0/24"], ["fd12::a28:0/120"], ""),
        (["10.40.0.0/24"], ["fd12::a20:0/108"], ""),
        (["0.0.0.0/0"], ["fd12::/64"], ""),
        (["10.40.0.0/24"], ["fd12::/112"], "give fd12::a28:0/120"),
        (["10.40.0.0/24"], ["fd12::a28:0/120", "fd12::a29:0/120"], "a second IPv6 --subnet"),
        ([], ["fd12::/64"], "--ipv4=false"),
    ],
)
async def test_ipv6_subnet_must_contain_the_derived_addresses(four, six, text):
    async with plugin(families=IPV6) as (made, _):
        status, answer = await call(made, "NetworkDriver.CreateNetwork", IPv4Data=pools(*four), IPv6Data=pools(*six))
        assert (status, text in answer.get("Err", "")) == (500 if text else 200, True)


async def test_one_endpoint_of_a_container_has_the_multicast_route():
    ports = FakeEndpoints(routes={"/running": "of the previous router"})
    async with plugin(ports, FakeNetworkStore({"n": NetworkOptions(multicast=True)})) as (made, _):
        joins = (("first", "/new"), ("second", "/new"), ("other", "/other"), ("late", "/running"))
        answers = [await call(made, "NetworkDriver.Join", NetworkID="n", EndpointID=e, SandboxKey=s) for e, s in joins]
        assert ["StaticRoutes" in answer for _, answer in answers] == [True, False, True, False]


async def test_swarm_passes_options_on_and_is_refused_none(caplog):
    async with plugin(networks=(networks := FakeNetworkStore())) as (made, _):
        given = {"NetworkID": "n", "Options": {"works.weave.multicast": "true", "foo": "bar"}}
        _, answer = await made.handle_call("NetworkDriver.AllocateNetwork", json.dumps(given).encode(), swarm=True)
        created = {"NetworkID": "n", "Options": {"com.docker.network.generic": answer["Options"]}}
        assert await made.handle_call("NetworkDriver.CreateNetwork", json.dumps(created).encode(), swarm=True) == (
            200,
            {},
        )
        assert networks.known["n"] == NetworkOptions(multicast=True, strict=False)
        assert "option foo is not supported" in caplog.text
