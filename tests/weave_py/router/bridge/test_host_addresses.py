"""The bridge's addresses and rules depend on the records alone, whatever led to them."""

import asyncio
import logging
from ipaddress import IPv4Interface, IPv6Network
from itertools import permutations
from pathlib import Path

import pytest

from tests.namespaces import namespace, within
from tests.weave_py.router.bridge.views import ruleset
from weave_py.router.bridge.device import ensure_bridge
from weave_py.router.bridge.expose import list_bridge_addresses, list_bridge_addresses6
from weave_py.router.bridge.exposure import Exposure
from weave_py.router.bridge.firewall.plan import FirewallPlan
from weave_py.router.bridge.host_model import HostModel
from weave_py.shared.ipam.inet6 import Families
from weave_py.shared.store.store import Store

WIDE, NARROW = "10.32.5.1/12", "10.32.5.1/24"


def read_addresses() -> set[str]:
    return set(map(str, (*list_bridge_addresses("weave"), *list_bridge_addresses6("weave"))))


@pytest.mark.parametrize(("order", "derived"), [((4, 6), "fd12::a20:501/120"), ((6,), "fd12::a20:501/108")])
def test_order_of_changes_and_restarts_do_not_matter(tmp_path: Path, order: tuple[int, ...], derived: str) -> None:
    async def start(store: Store) -> Exposure:
        exposure = Exposure(FirewallPlan("weave"), HostModel(), store, logging.getLogger())
        exposure.serves_dns_at = lambda ip: True
        await exposure.load()
        exposure.families = lambda: Families(IPv6Network("fd12::/64"), order)
        return exposure

    async def change(store: Store) -> None:
        exposure, server = await start(store), IPv4Interface(WIDE)
        for records in permutations(("dns", "exposed")):
            for record in records:
                await (
                    exposure.set_dns_address(server) if record == "dns" else exposure.expose(NARROW, masquerade=False)
                )
            rules = ruleset(host)
            assert ("fd12::a20:0/108 is not exposed" in rules) == (order == (6,))
            await exposure.expose(WIDE, masquerade=False)
            assert "is not exposed" not in ruleset(host)
            await exposure.hide(WIDE)
            exposure = await start(store)
            assert read_addresses() == {WIDE, NARROW, derived}
            assert sorted(ruleset(host).splitlines()) == sorted(rules.splitlines())
            for record in records:
                await (exposure.set_dns_address(None) if record == "dns" else exposure.hide(NARROW))
            assert not read_addresses()
        store.close()

    with namespace() as host:
        within(host, lambda: ensure_bridge("weave", "00:00:00:00:00:01", 1400))
        within(host, lambda: asyncio.run(change(Store(str(tmp_path / "weave")))))
