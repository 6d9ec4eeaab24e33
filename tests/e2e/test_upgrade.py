"""Hosts that run the latest release are upgraded one at a time under traffic, and rolled back.

The steps are those of docs/upgrade.md. What is done to a host is done by the release
that it runs.
"""

import contextlib
import json
import shutil
import sqlite3
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path
from socket import SOCK_DGRAM, SOCK_STREAM
from typing import Any

import pytest

from lab.environment import uses_offload
from lab.net import run
from lab.releases import LATEST_RELEASE, LATEST_VERSION, list_build_variables
from lab.router import RANGE, Router, peer_name, wait_until
from lab.traffic import lookup, ping, run_echo_session
from lab.wan.probes import Pinger
from mesh.base.names import format_peer_name
from tests.clusters import Attached, Cluster, cluster, mesh_links
from tests.e2e.cached_flows import cached_mesh, expect_each_datagram_once, repeat_in_background
from tests.e2e.fast_links import all_fast
from tests.e2e.test_direct_routing import await_exchanges
from tests.releases import require_release
from tests.rings import (
    assert_unique_addresses,
    await_direct_routes,
    await_each,
    await_gone,
    await_names,
    await_one_ring,
    ring,
)
from weave_py import __version__
from weave_py.shared.ipam.wire import decode_ring
from weave_py.shared.store.store import Store

HOSTS = (1, 2, 3)
TIMEOUT_S = 60


class ReleaseRouter(Router):
    """A router whose `weave` command belongs to its build, and which gets its peer name only at the first start."""

    def list_command_variables(self) -> list[str]:
        return [*super().list_command_variables(), *list_build_variables(self.build)]

    def flags(self) -> list[str]:
        flags = super().flags()
        if (self.directory / "weavedata.sqlite").exists():
            position = flags.index("--name")
            del flags[position : position + 2]
        return flags


@dataclass(slots=True)
class Mesh:
    """Three hosts with named containers."""

    testbed: Cluster
    containers: dict[str, Attached] = field(default_factory=dict)
    static_names: set[str] = field(default_factory=set)

    def launch_routers(self, build: Path, password: str | None) -> None:
        """Launch a build on every host."""
        testbed = self.testbed
        for number in HOSTS:
            host, directory = testbed.underlay.host(number), testbed.directory / f"h{number}"
            # The flow cache needs this qdisc, and Linux drops an interface's outgoing packets while it adds one.
            run("tc", "-n", host.namespace, "qdisc", "add", "dev", "eth0", "clsact")
            settings = {"password": password or "", "ipam": RANGE, "dns": True, "fastdp": testbed.fastdp}
            testbed.routers[number] = ReleaseRouter(host, directory, build=build, **settings)
            testbed.routers[number].launch([testbed.address(other) for other in HOSTS if other != number])
        self.await_convergence()

    def add_state(self, number: int) -> Attached:
        """Attach a named container, and add a lease and a name that nothing but the state file records."""
        router, index = self.testbed.routers[number], len(self.containers) + 1
        container = self.containers[f"web{index}"] = self.testbed.attach(number, container=index)
        router.add_name(f"web{index}.weave.local", container.namespace, container.address)
        reserved = router.allocate(f"reserved{index}").partition("/")[0]
        router.add_name(f"static{index}.weave.local", "weave:extern", reserved)
        self.static_names.add(f"static{index}")
        return container

    def change_release(self, number: int, build: Path | None) -> None:
        """Run another build on a host; None is this checkout."""
        router = self.testbed.routers[number]
        if build:
            router.stop()
            await_gone(self.testbed, number)
        router.build = build
        router.launch([], "--resume" if build else "--replace")

    def await_convergence(self) -> None:
        """Wait until all links are on their best data path, and no route has a relay."""
        self.testbed.await_links(mesh_links(len(HOSTS)))
        if self.testbed.fastdp:
            wait_until("all links use fastdp", partial(all_fast, self.testbed), TIMEOUT_S)
        await_direct_routes(self.testbed)

    def await_shared_state(self) -> None:
        """Wait until all hosts have the same ring, and all names."""
        await_one_ring(self.testbed)
        await_names(self.testbed, {*self.containers, *self.static_names})
        assert_unique_addresses(self.testbed)

    def assert_reachable_by_name(self, number: int, client: Attached) -> None:
        """Assert that a host's name server resolves the first three containers, and that they answer its client."""
        server = self.testbed.routers[number].await_dns_address()
        for name in (f"web{index}" for index in HOSTS):
            address = self.containers[name].address
            assert lookup(client.namespace, f"{name}.weave.local", server) == [address]
            wait_until(f"{name} answers", partial(ping, client.namespace, address, count=1), TIMEOUT_S)

    @contextlib.contextmanager
    def expect_same_state(self, number: int) -> Iterator[None]:
        """Assert that a host's router after the block has all that the one before it had."""
        router = self.testbed.routers[number]
        before = describe_state(router)
        wait_until("the router has stored events", lambda: bool(count_stored_events(router)), TIMEOUT_S)
        events = count_stored_events(router)
        yield
        self.await_convergence()
        self.await_shared_state()
        assert describe_state(router) == before
        assert not events - count_served_events(router)

    def list_pairs(self) -> list[tuple[Attached, Attached]]:
        """Return a client and a server for each pair of hosts."""
        first = [self.containers[f"web{number}"] for number in HOSTS]
        return list(zip(first, first[1:] + first[:1], strict=True))

    @contextlib.contextmanager
    def expect_unbroken_connections(self) -> Iterator[None]:
        """Assert that a TCP connection between each pair of hosts survives the block."""
        with contextlib.ExitStack() as stack:
            pairs = self.list_pairs()
            sessions = [stack.enter_context(run_echo_session(a.namespace, b.namespace, b.address)) for a, b in pairs]
            yield
            for session in sessions:
                await_exchanges(session)

    @contextlib.contextmanager
    def expect_replies(self, number: int) -> Iterator[None]:
        """Assert that pings are answered again after a host has changed, and that an upgrade over fastdp loses none."""
        with contextlib.ExitStack() as stack:
            pingers = [stack.enter_context(Pinger(a.namespace, b.address)) for a, b in self.list_pairs()]
            await_replies(pingers)
            yield
            await_replies(pingers)
        if self.testbed.fastdp and self.testbed.routers[number].build is None:
            assert [pinger.measure_outage() for pinger in pingers] == [0, 0, 0], f"while host {number} was upgraded"


def await_replies(pingers: list[Pinger]) -> None:
    now = time.monotonic()
    wait_until("pings are answered", lambda: all(pinger.count_replies(now) for pinger in pingers), TIMEOUT_S)


def describe_state(router: Router) -> dict[str, Any]:
    report = router.report()
    return {
        "peer name": report["Router"]["Name"],
        "peers": sorted(report["Router"]["Targets"]),
        "ring": ring(router),
        "leases": router.list_allocations(),
        "names": sorted(router.get("/status/dns").splitlines()),
        "name server": router.await_dns_address(),
        "state file": report["State"],
    }


def count_stored_events(router: Router) -> Counter[tuple[str, ...]]:
    """Count the events in the state file. The HTTP API also has those that are not yet written."""
    with contextlib.closing(sqlite3.connect(f"file:{router.directory}/weavedata.sqlite?mode=ro", uri=True)) as file:
        has_table = file.execute("SELECT 1 FROM sqlite_master WHERE name = 'events'").fetchall()
        return Counter(file.execute("SELECT kind, peer, text FROM events") if has_table else ())


def count_served_events(router: Router) -> Counter[tuple[str, ...]]:
    response = router.get(f"/events?seconds=3600&node={peer_name(router.host.number)}", accept="application/json")
    return Counter((event["Kind"], event["Peer"], event["Text"]) for event in json.loads(response)["Events"])


def assert_copy_of_state_opens(router: Router, directory: Path) -> None:
    """A running router could recover its name from the bridge, and the ring from its peers. A copy has neither."""
    directory.mkdir()
    for name in ("weavedata.sqlite", "weavedata.sqlite-wal"):
        shutil.copy(router.directory / name, directory)
    with contextlib.closing(Store(f"{directory}/weave")) as store:
        assert store.lost is None
        assert format_peer_name(store.peer_name()) == peer_name(router.host.number)
        tokens = {
            str(IPv4Address(entry.token)): format_peer_name(entry.peer) for entry in decode_ring(store.ring()).entries
        }
        assert tokens == {token: owner for token, owner, _ in ring(router)}
        assert {ident: sorted(held.cidrs) for ident, held in store.owned().items()} == router.list_allocations()


def is_caching(router: Router) -> bool:
    cache = router.report()["FlowCache"]
    return bool(cache["Protocols"] and cache["Ports"])


@pytest.mark.gate("fastdp")
@pytest.mark.parametrize("password", [None, "secret"], ids=["fastdp", "encrypted-sleeve"])
def test_rolling_upgrade_and_rollback_keep_traffic_and_state(password: str | None) -> None:
    earlier = require_release(LATEST_RELEASE)
    with cluster(fastdp=password is None) as testbed:
        mesh = Mesh(testbed)
        mesh.launch_routers(earlier, password)
        for number in HOSTS:
            mesh.add_state(number)
        mesh.await_shared_state()
        assert_copy_of_state_opens(testbed.routers[1], testbed.directory / "copy")

        def await_version(version: str) -> None:
            await_each(testbed, f"all run {version}", lambda router: router.report()["Version"] == version)

        await_version(LATEST_VERSION)
        with mesh.expect_unbroken_connections():
            for build, version in ((None, __version__), (earlier, LATEST_VERSION)):
                for number in HOSTS:
                    with mesh.expect_replies(number), mesh.expect_same_state(number):
                        mesh.change_release(number, build)
                    if number == HOSTS[0]:
                        # This host's release now differs from that of its peers.
                        container = mesh.add_state(number)
                        mesh.await_shared_state()
                        mesh.assert_reachable_by_name(number, container)
                await_version(version)
                if build is None and testbed.fastdp and uses_offload():
                    # The rollback must cope with kernel objects that the earlier release does not know.
                    await_each(testbed, "all hosts cache flows", is_caching)
        for router in testbed.routers.values():
            assert "Traceback" not in router.log


@pytest.mark.parametrize("flags", [(), ("--expect-npc",)], ids=["host", "node"])
def test_upgrade_and_rollback_lose_no_datagram_of_a_cached_flow(flags: tuple[str, ...]) -> None:
    earlier = require_release(LATEST_RELEASE)
    with cached_mesh("on", *flags, build=earlier) as mesh:
        client, server = mesh.add_container(1), mesh.add_container(2)
        stream, datagrams = (mesh.connect(client, server, kind, nat=True) for kind in (SOCK_STREAM, SOCK_DGRAM))
        for flow in (stream, datagrams):
            mesh.await_cached(flow)
        with (
            repeat_in_background(stream.echo, 0.01) as await_exchanges,
            expect_each_datagram_once(datagrams) as await_datagrams,
        ):
            for build, number in ((None, 1), (None, 2), (earlier, 1), (earlier, 2)):
                await_datagrams()
                mesh.testbed.routers[number].stop()
                assert "Traceback" not in mesh.testbed.routers[number].log
                mesh.start(number, "on", *flags, build=build)
                mesh.await_links()
                await_exchanges(5)
            await_datagrams()
        mesh.await_cached(stream)


def test_doctor_examines_a_router_of_the_previous_release() -> None:
    with cluster(ipam=RANGE) as testbed:
        router = testbed.start(1, [], build=require_release(LATEST_RELEASE))
        document = json.loads(router.weave("doctor", "--json", check=False))
    assert f"the router runs {LATEST_VERSION}: finish the upgrade" in document["NotChecked"].values()
