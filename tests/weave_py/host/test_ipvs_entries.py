"""Races with kube-proxy, on a model of IPVS. tests/weave_py/npc/test_ipvs.py has the kernel's part."""

import asyncio
import logging
import time
from ipaddress import IPv4Address
from unittest.mock import Mock

import pytest

from linux.netlink import ipvs
from mesh.base.names import PeerName
from weave_py.daemon.components import vacancies
from weave_py.host import ipvs_entries
from weave_py.ipam.inet6 import Families

ADDRESS = IPv4Address("10.32.1.3")


class Table:
    """A service with one destination. Its weight is None while it is missing."""

    def __init__(self):
        self.weight, self.connections = 0, 1

    def list_draining(self):
        lines = ["TCP 0A600001:0050 rr", f"-> 0A200103:0050 Masq {self.weight} {self.connections} 0"]
        return dict(ipvs.parse_draining(lines))

    def delete_destination(self, _):
        self.weight, self.connections = None, 0

    def add_draining(self, _):
        self.weight = 0


@pytest.fixture
def table(monkeypatch):
    made = Table()
    monkeypatch.setattr(ipvs_entries, "ipvs", made)
    monkeypatch.setattr(ipvs_entries, "link_exists", lambda _: True)
    return made


def test_router_deletes_a_destination_that_kube_proxy_has_abandoned(table, monkeypatch):
    monkeypatch.setattr(vacancies, "delete_entries", lambda *_: 0)
    monkeypatch.setattr(vacancies, "TIMING", vacancies.TIMING._replace(ipvs_check=0))
    monkeypatch.setattr(ipvs_entries, "_ABANDONED_AFTER_S", 0)

    async def release():
        component = vacancies.Vacancies(PeerName(1), Mock(), Families, Mock(), logging.getLogger(__name__))
        component._on_vacancy_changed(ADDRESS.packed)
        await component.clear_address(ADDRESS)
        assert (table.weight, table.connections) == (0, 0)
        check = asyncio.create_task(component.list_tasks()["ipvs-check"]())
        for _ in range(6000):
            if table.weight is None:
                break
            await asyncio.sleep(0.01)
        check.cancel()

    asyncio.run(release())
    assert table.weight is None


@pytest.mark.parametrize(
    ("age", "weight", "connections"), [(60, 0, 0), (3600, 1, 0), (3600, 0, 1)], ids=["recent", "live", "draining"]
)
def test_destination_that_kube_proxy_may_still_know_stays(table, age, weight, connections):
    endpoints, started = ipvs_entries.FormerEndpoints(), time.monotonic()
    endpoints.expire_connections({ADDRESS.packed})
    table.weight, table.connections = weight, connections
    endpoints.delete_abandoned(started + age)
    assert table.weight == weight
    assert bool(endpoints.restored) == (weight == 0)
