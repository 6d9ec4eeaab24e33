"""The router's side of the engine's networks: the network `weave`, reserved addresses, stored options, sockets."""

import asyncio
import contextlib
import json
import os
from ipaddress import IPv4Address, IPv6Network

import pytest
import uvloop

from tests.weave_py.hosts.docker.driver import LOG, plugin
from tests.weave_py.hosts.docker.engine import FakeNetworkStore
from tests.weave_py.hosts.docker.stand_in import identifier, running, stand_in, until
from tests.weave_py.router.containers.simulated_host import create_table
from weave_py.hosts.docker import networks
from weave_py.hosts.docker import problems as doctor
from weave_py.hosts.docker.component import DockerPlugin, Listeners, StoredNetworks
from weave_py.hosts.docker.networks import NetworkReconciler
from weave_py.hosts.docker.options import MTU, MULTICAST, NetworkOptions
from weave_py.hosts.docker.pools import make_pool
from weave_py.hosts.docker.static_addresses import StaticAddresses
from weave_py.hosts.docker.watcher import ContainerWatcher
from weave_py.shared.config.settings import DockerSettings
from weave_py.shared.http.listeners import open_unix_listener
from weave_py.shared.http.request_policy import RequestPolicy
from weave_py.shared.ipam.attempts import FROZEN
from weave_py.shared.ipam.inet6 import FamilyConfig
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.store.store import Store

PREFIX = IPv6Network("fd12::/64")


@pytest.fixture
async def engine(tmp_path, monkeypatch):
    timing = networks.TIMING._replace(recreate_delay=0.01, network_retry=0.01, prefix_poll=0.01, foreign_poll=0.01)
    monkeypatch.setattr(networks, "TIMING", timing)
    async with stand_in(tmp_path) as made:
        yield made


@contextlib.asynccontextmanager
async def keeping(engine, **options):
    async with plugin() as (made, ipam):
        keeper = NetworkReconciler("10.32.0.0/12", made.ipam.reservations, FakeNetworkStore(), LOG, **options)
        watcher = ContainerWatcher(
            engine.path, create_table(), LOG, connected=[keeper.run], networks_changed=keeper.request_reconcile
        )
        async with running(watcher.run()):
            yield keeper, ipam


def findings(keeper):
    return " ".join(
        f"{each.what}: {each.remedy}" for each in doctor.find_plugin_problems(CheckedHost({"Plugin": keeper.report()}))
    )


def network(name, driver="weavemesh", **pool):
    pools = [{"Subnet": "10.40.0.0/24", **pool}]
    return {"Id": name, "Name": name, "Driver": driver, "IPAM": {"Driver": "weavemesh", "Config": pools}}


async def test_refused_network_is_a_finding_and_one_line_until_it_is_accepted(engine, caplog):
    engine.refused["/networks/create"] = "no room"
    async with keeping(engine) as (keeper, _):
        await until(lambda: engine.requests["/networks/create"] > 3)
        assert "no room" in findings(keeper)
        engine.refused.clear()
        await until(lambda: engine.networks and not findings(keeper))
    assert caplog.text.count("no room") == 1


async def test_removed_network_is_created_again(engine):
    async with keeping(engine):
        await until(lambda: engine.networks)
        engine.emit("network", "destroy", engine.networks.pop()["Id"])
        await until(lambda: engine.networks)
    assert [each["Name"] for each in engine.networks] == ["weave"]


async def test_unused_network_gets_ipv6_when_the_prefix_is_known(engine):
    known = [None]
    async with keeping(engine, prefix=lambda: known[-1], prefix_pending=True) as (keeper, _):
        await until(lambda: engine.networks)
        known.append(PREFIX)
        await until(lambda: [each["EnableIPv6"] for each in engine.networks] == [True] and not findings(keeper))


async def test_network_gets_the_ipv6_subnet_of_its_ipv4_subnet(engine):
    async with keeping(engine, prefix=lambda: PREFIX):
        await until(lambda: engine.networks)
    assert engine.networks[0]["IPAM"]["Config"] == [{"Subnet": "10.32.0.0/12"}, {"Subnet": "fd12::a20:0/108"}]


async def test_used_network_without_ipv6_stays_and_is_a_finding(engine):
    known = [None]
    async with keeping(engine, prefix=lambda: known[-1], prefix_pending=True) as (keeper, _):
        await until(lambda: engine.networks and engine.requests["/containers/json"])
        assert not findings(keeper)
        engine.start(1, "10.32.0.1")
        known.append(PREFIX)
        await until(lambda: engine.requests["/containers/json"] > 1 and "docker network rm weave" in findings(keeper))
        listed = engine.requests["/networks"]
        keeper.request_reconcile()
        await until(lambda: engine.requests["/networks"] > listed)
    assert engine.requests["/networks/create"] == 1


@pytest.mark.parametrize(("ipalloc_range", "is_finding"), [("10.32.0.0/12", False), ("10.64.0.0/12", True)])
async def test_used_network_of_a_previous_range_is_a_finding(engine, ipalloc_range, is_finding):
    engine.start(1, "10.40.0.2")
    engine.networks.append(network("weave", Gateway="10.40.0.1"))
    async with keeping(engine, ipalloc_range=ipalloc_range) as (keeper, ipam):
        await until(ipam.owned)
        assert ("outside --ipalloc-range" in findings(keeper)) == is_finding


async def test_unused_network_of_a_previous_range_is_created_again(engine):
    engine.networks.append(network("weave", Subnet="10.64.0.0/12"))
    async with keeping(engine, ipalloc_range="10.32.0.0/12"):
        await until(lambda: [each["IPAM"]["Config"] for each in engine.networks] == [[{"Subnet": "10.32.0.0/12"}]])


async def test_outer_network_avoids_an_inner_one_also_before_the_engine_answers(engine, tmp_path, caplog):
    engine.networks.append(network("shop", Subnet="10.32.0.0/24"))
    with contextlib.closing(Store(str(tmp_path / "weave"))) as store:
        async with keeping(engine, static=StaticAddresses(store, LOG)):
            await until(lambda: store.flag("docker subnets"))
        async with plugin(store=store) as (restarted, _):
            pools = (make_pool(subnet, "", "") for subnet in ("10.32.0.0/12", "10.32.0.0/24"))
            addresses = [str(await restarted.ipam.allocator.allocate(pool, "")) for pool in pools]
    assert addresses == ["10.32.1.0", "10.32.0.1"]
    assert caplog.text.count("10.32.0.0/24 lies within 10.32.0.0/12") == 1


async def test_reservations_follow_networks_of_which_the_plugin_saw_no_call(engine):
    engine.networks += [
        network("old", Gateway="10.40.0.1", AuxiliaryAddresses={"floating": "10.40.0.2"}),
        network("plain", Gateway="10.40.0.0"),
    ]
    async with keeping(engine) as (_, ipam):
        await until(lambda: set(ipam.owned()) == {"weave:gateway:10.40.0.1", "weave:aux:10.40.0.2"})
        engine.emit("network", "destroy", engine.networks.pop(0)["Id"])
        await until(lambda: not ipam.owned())


async def test_reserved_address_is_claimed_once_its_holder_frees_it(engine, caplog):
    caplog.set_level("INFO")
    async with keeping(engine) as (keeper, ipam):
        await ipam.claim("other", ipam.parse_cidr("10.40.0.2/24"))
        engine.networks.append(network("late", AuxiliaryAddresses={"floating": "10.40.0.2"}))
        keeper.request_reconcile()
        await until(lambda: "10.40.0.2 is not reserved" in caplog.text)
        await ipam.delete("other")
        await until(lambda: "weave:aux:10.40.0.2" in ipam.owned())


async def test_mesh_addresses_on_another_driver_are_a_finding(engine):
    engine.networks.append(network("mixed", driver="bridge"))
    async with keeping(engine) as (keeper, _):
        await until(lambda: "network mixed has the mesh's IPAM driver" in findings(keeper))


async def test_mesh_addresses_on_another_driver_stay_confirmed_without_the_engine(engine):
    endpoints, confirmed = {"web": {"IPv4Address": "10.40.0.5/24"}, "other": {"IPv4Address": ""}}, []
    engine.networks.append({**network("mixed", driver="bridge"), "Containers": endpoints})
    async with keeping(engine, report_foreign=confirmed.append):
        await until(lambda: confirmed)
    assert confirmed[-1] == {IPv4Address("10.40.0.5")}


async def test_options_that_an_old_network_ignores_are_logged(engine, caplog):
    engine.networks.append({**network("old"), "Options": {MULTICAST: "true", MTU: "1200", "foo": "bar"}})
    async with keeping(engine):
        await until(lambda: "ignores its option foo" in caplog.text)
    assert f"ignores its option {MTU}" in caplog.text
    assert MULTICAST not in caplog.text


class Source:
    """The engine's view of every network; None while it starts."""

    given = None

    async def fetch_network_options(self, network):
        return self.given


async def test_stored_options_are_readable_until_they_are_deleted(tmp_path):
    with contextlib.closing(Store(str(tmp_path / "weave"))) as store:
        stored, options = StoredNetworks(store, Source()), NetworkOptions(True, False, False, 1200, "mesh", True)
        await stored.store_options("new", options)
        assert await stored.load_options("new") == options
        await stored.delete_options("new")
        assert await stored.load_options("new") == NetworkOptions()


async def test_network_of_weave_net_keeps_multicast_after_a_join_while_the_engine_starts(tmp_path):
    with contextlib.closing(Store(str(tmp_path / "weave"))) as store:
        stored = StoredNetworks(store, source := Source())
        assert await stored.load_options("theirs") == NetworkOptions()
        source.given = {MULTICAST: "true", MTU: "1200", "foo": "bar"}
        assert await stored.load_options("theirs") == NetworkOptions(multicast=True)


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def test_stop_leaves_the_socket_of_systemd_and_removes_its_own(tmp_path, new_loop):
    """Event loops remove the files of unix servers by default."""
    passed, own = str(tmp_path / "passed.sock"), str(tmp_path / "own.sock")

    async def serve_and_stop(store):
        listeners = Listeners({path: open_unix_listener(path) for path in (passed, own)}, frozenset({passed}))
        host = DockerPlugin(
            DockerSettings("", "none", ()), listeners, RequestPolicy(), store, LOG,
            bridge="weave", proc="/proc", table=create_table(), family_config=FamilyConfig(),
        )  # fmt: skip
        await host.start()
        reader, writer = await asyncio.open_unix_connection(passed)
        writer.write(b"POST /Plugin.Activate HTTP/1.1\r\nHost: \r\nConnection: close\r\nContent-Length: 0\r\n\r\n")
        assert "NetworkDriver" in json.loads((await reader.read()).partition(b"\r\n\r\n")[2])["Implements"]
        writer.close()
        await host.stop()

    with contextlib.closing(Store(str(tmp_path / "weave"))) as store, asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(serve_and_stop(store))
    assert (os.path.exists(passed), os.path.exists(own)) == (True, False)


async def test_container_that_an_unconfirmed_move_has_kept_down_is_started_on_request(engine, tmp_path):
    engine.vanished = [ident := identifier(1)]
    engine.containers[ident] = {
        "State": {"Error": f"IpamDriver.RequestAddress: {FROZEN}"},
        "HostConfig": {"RestartPolicy": {"Name": "always"}},
        "Config": {"Labels": {}},
    }
    with contextlib.closing(Store(str(tmp_path / "weave"))) as store:
        host = DockerPlugin(
            DockerSettings(engine.path, "none", ()), Listeners({}, frozenset()), RequestPolicy(), store, LOG,
            bridge="absent", proc="/proc", table=create_table(), family_config=FamilyConfig(),
        )  # fmt: skip
        async with running(host.run()):
            await until(lambda: engine.requests[f"/containers/{ident}/start"] == 1)
            host.start_failed_containers()
            await until(lambda: engine.requests[f"/containers/{ident}/start"] == 2)
