"""The exported routes follow the ring, and are repaired or withdrawn when the host changes."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from ipaddress import IPv4Network

import pytest

from mesh.base.names import PeerName
from tests.namespaces import namespace, run, within
from weave_py.hosts.bgp import component as route_export
from weave_py.hosts.bgp.component import RouteExport
from weave_py.hosts.bgp.exported_routes import list_prefixes, write_prefixes
from weave_py.hosts.bgp.problems import find_export_problems
from weave_py.router.bridge.host_model import HostModel
from weave_py.shared.ipam.inet6 import Families
from weave_py.shared.ipam.ranges import Subnet
from weave_py.shared.ipam.ring import Ring
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.component import Detail
from weave_py.shared.runtime.errors import StartError
from weave_py.shared.runtime.timing import TIMING

ONE, TWO, TABLE = PeerName(1), PeerName(2), 200
NO_RING = Ring(Subnet.parse("10.32.0.0/12"))
INHERITED = IPv4Network("10.36.0.0/14")


class Site:
    """A host on which a previous router has exported a route, with a new component that has no ring yet."""

    def __init__(self, host: str) -> None:
        self.host, self.model, self.ring = host, HostModel(), NO_RING
        self.export = RouteExport(TABLE, self.model, ONE, lambda: self.ring, Families, logging.getLogger("test"))
        write_prefixes(TABLE, [INHERITED])

    def ip(self, command: str) -> None:
        run("ip", "-n", self.host, *command.split())

    def list_findings(self) -> list[str]:
        return [finding.what for finding in find_export_problems(CheckedHost(self.export.report(Detail.FULL)))]

    async def await_prefixes(self, *expected: str) -> None:
        """Wait until the kernel and the report have these prefixes."""
        async with asyncio.timeout(120):
            while True:
                reported = self.export.report(Detail.FULL)["RouteExport"]["Prefixes"]
                if list(map(str, list_prefixes(TABLE))) == reported == list(expected):
                    return
                await asyncio.sleep(0.01)


def run_on_site(scenario: Callable[[Site], Awaitable[None]]) -> None:
    async def start(host: str) -> None:
        await scenario(site := Site(host))
        await site.model.stop()

    with namespace() as host:
        within(host, lambda: asyncio.run(start(host)))


def test_routes_follow_the_ring_and_the_host(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(route_export, "TIMING", TIMING._replace(ring_poll_waiting=0.02))

    async def scenario(site: Site) -> None:
        await site.export.load()
        task = asyncio.create_task(site.export.run())
        site.ip(f"route flush table {TABLE}")
        await site.await_prefixes(str(INHERITED))
        site.ring = NO_RING.seeded([ONE, TWO])
        await site.await_prefixes("10.32.0.0/13")
        assert "this host is not exposed" in site.list_findings()[0]

        site.ip(f"rule add lookup {TABLE} priority 5")
        await site.await_prefixes()
        assert site.list_findings()[0].startswith("routes are not exported: rule 5 of 'ip rule' uses table 200")
        site.ip("rule del priority 5")
        await site.await_prefixes("10.32.0.0/13")
        site.ip(f"route flush table {TABLE}")
        await site.await_prefixes("10.32.0.0/13")

        site.ring = NO_RING
        await site.await_prefixes()
        assert site.list_findings() == []
        task.cancel()

    run_on_site(scenario)


def test_table_that_a_rule_uses_is_emptied_and_refused() -> None:
    async def scenario(site: Site) -> None:
        site.ip(f"rule add lookup {TABLE} priority 5")
        with pytest.raises(StartError, match=r"--export-routes: rule 5 .*: choose another table"):
            await site.export.load()
        assert list_prefixes(TABLE) == []

    run_on_site(scenario)
