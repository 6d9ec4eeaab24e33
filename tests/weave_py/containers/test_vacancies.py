"""The addresses that are cleared before a pod gets one."""

import errno
import logging
from types import SimpleNamespace

import pytest

from mesh.base.names import PeerName
from mesh.overlay.bindings import BindingTable
from tests.weave_py.ipam.hub import hub
from weave_py.containers import vacancies
from weave_py.ipam.inet6 import Families


async def test_floating_address_keeps_its_connections_while_its_router_is_away(monkeypatch):
    cleared = set()
    monkeypatch.setattr(vacancies, "delete_connections", lambda begun, ended: cleared.update(begun | ended) or 0)
    async with hub("consensus=1") as made:
        ipam, ourself = made.peers[1], PeerName(1)
        component = vacancies.Vacancies(ourself, ipam, Families, BindingTable(ourself), logging.getLogger("test"))
        component._replica = SimpleNamespace(publish=lambda changes: None, broadcast_state=lambda: None)
        first = (await ipam.allocate("pod")).addr
        ipam.is_bound = lambda address, requester: address == first + 1
        await component.clear_address(first)
        assert [(first + offset).packed in cleared for offset in range(3)] == [True, False, True]


async def test_failed_dump_refuses_only_an_address_that_was_released(monkeypatch, caplog):
    def fail(begun, ended):
        raise OSError(errno.EINVAL, "no dump")

    monkeypatch.setattr(vacancies, "delete_connections", fail)
    async with hub("consensus=1") as made:
        ipam, ourself = made.peers[1], PeerName(1)
        component = vacancies.Vacancies(ourself, ipam, Families, BindingTable(ourself), logging.getLogger("test"))
        component._replica = SimpleNamespace(publish=lambda changes: None, broadcast_state=lambda: None)
        for pod in ("first", "second"):
            cidr = await ipam.allocate(pod)
            await component.clear_address(cidr.addr)
            assert f"{cidr.addr} before its first use: [Errno 22] no dump" in caplog.text
        await ipam.delete("second")
        await ipam.claim("heir", cidr)
        with pytest.raises(OSError, match="no dump"):
            await component.clear_address(cidr.addr)
