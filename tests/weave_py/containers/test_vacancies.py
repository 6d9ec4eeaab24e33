"""The addresses that are cleared before a pod gets one."""

import errno
import logging
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from mesh.base.names import PeerName
from mesh.base.timing import TIMING
from mesh.gossip.replication import Update, Updates, Version
from mesh.overlay.bindings import BindingTable
from mesh.overlay.bindings_wire import WITHDRAWN, BindingCodec
from tests.weave_py.ipam.hub import hub
from weave_py.containers import vacancies
from weave_py.ipam.inet6 import Families


async def test_floating_address_keeps_its_connections_while_its_router_is_away(monkeypatch):
    cleared = set()
    monkeypatch.setattr(vacancies, "delete_connections", lambda begun, ended: cleared.update(begun | ended) or 0)
    async with hub("consensus=1") as made:
        ipam, ourself = made.peers[1], PeerName(1)
        component = vacancies.Vacancies(ourself, ipam, Families, BindingTable(ourself), logging.getLogger("test"))
        component._replica = SimpleNamespace(publish=lambda changes: None)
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
        component._replica = SimpleNamespace(publish=lambda changes: None)
        for pod in ("first", "second"):
            cidr = await ipam.allocate(pod)
            await component.clear_address(cidr.addr)
            assert f"{cidr.addr} before its first use: [Errno 22] no dump" in caplog.text
        await ipam.delete("second")
        await ipam.claim("heir", cidr)
        with pytest.raises(OSError, match="no dump"):
            await component.clear_address(cidr.addr)


@pytest.mark.parametrize(
    ("repaired_to", "known_uid"),
    [(2, 7), (4, 7), (1, 7), (2, None)],
    ids=["in order", "overtaken by a repair", "after a gap", "ahead of the topology"],
)
async def test_short_vacancy_is_cleared_once_whichever_version_the_receiver_holds(monkeypatch, repaired_to, known_uid):
    cleared = set()
    monkeypatch.setattr(vacancies, "delete_connections", lambda begun, ended: cleared.update(begun) or 0)
    ourself, origin = PeerName(1), PeerName(2)
    membership = MagicMock(ourself=ourself, timing=TIMING, convergence_time=1.0, congestion_delay=lambda: 0.0)
    membership.incarnation_of.return_value, membership.scheduler.now.return_value = known_uid, 0.0

    def encode_update(number, base, changes):
        return BindingCodec().encode(Updates([Update(Version(origin, 7, number), base, changes)]))

    async with hub("consensus=1") as made:
        ipam = made.peers[1]
        address = ((await ipam.allocate("pod")).addr + 1).packed
        component = vacancies.Vacancies(ourself, ipam, Families, BindingTable(ourself), logging.getLogger("test"))
        component.open_channels(lambda name, gossiper, digest: MagicMock(membership=membership))
        component._replica.on_unicast(origin, encode_update(repaired_to, 0, {}))
        # Copies of the broadcasts would hit the connections of the address's new owner.
        for expected in ({address}, set()):
            cleared.clear()
            component._replica.on_broadcast(origin, encode_update(3, 2, {address: (1).to_bytes(6, "big")}))
            component._replica.on_broadcast(origin, encode_update(4, 3, {address: WITHDRAWN}))
            await component._delete_pending()
            assert cleared == expected
