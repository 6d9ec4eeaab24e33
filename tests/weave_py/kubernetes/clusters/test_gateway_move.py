"""A node's steps when the gateway between clusters moves to it."""

import logging
from contextlib import closing
from ipaddress import ip_address, ip_network
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from linux.nft.events import watch_tables
from tests.weave_py.router.bridge.test_host_model import run_on_host
from weave_py.kubernetes.clusters import node as cluster_set
from weave_py.router.bridge.exposure import Exposure
from weave_py.router.bridge.firewall.plan import FirewallPlan
from weave_py.shared.ipam.inet6 import Families
from weave_py.shared.runtime.errors import ExposeError
from weave_py.shared.store.store import Store

ALIASES, GATEWAY = (ip_network("240.0.0.0/12"),), "10.32.0.7"


async def test_conntrack_entries_are_deleted_once_although_the_first_write_fails(monkeypatch):
    set_aliases, delete_entries = AsyncMock(side_effect=[ExposeError("xtables lock"), None]), Mock()
    monkeypatch.setattr(cluster_set, "delete_transit_entries", delete_entries)
    exposure = SimpleNamespace(bridge="weave", aliases=ALIASES, set_aliases=set_aliases, families=Families)
    monkeypatch.setattr(cluster_set, "permit_aliases", Mock())
    routes = cluster_set.ClusterSetRoutes(Mock(environment=Mock(node="node1")), exposure, Mock(), logging.getLogger())
    pod = SimpleNamespace(node="node1", name="gateway", addresses=[GATEWAY])
    routes._watch, routes._write_routes = SimpleNamespace(status=None, pods=[pod]), AsyncMock()
    routes._plan_routes = AsyncMock(return_value=(ALIASES, frozenset([ip_address(GATEWAY)])))
    with pytest.raises(ExposeError):
        await routes._apply_status()
    for _ in range(2):
        await routes._apply_status()
    delete_entries.assert_called_once()


def test_unchanged_aliases_notify_the_flow_cache(tmp_path):
    async def scenario(model, execute):
        exposure = Exposure(FirewallPlan("weave"), model, store, logging.getLogger())
        await exposure.load()
        await exposure.set_aliases(ALIASES)
        with watch_tables("weave") as tables:
            await exposure.set_aliases(ALIASES)
            assert tables.drain()

    with closing(Store(f"{tmp_path}/")) as store:
        run_on_host(scenario)
