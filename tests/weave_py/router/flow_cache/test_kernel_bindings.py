"""Which bindings the eBPF map has, and when their changes invalidate cached flows."""

import asyncio
import logging
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pytest

from fastdp.errors import KernelError
from fastdp.offload_maps import KernelBinding
from fastdp.offload_state import read_object
from mesh.base.names import PeerName
from mesh.overlay.bindings_wire import MAX_BINDINGS
from weave_py.router.containers.bindings import Bindings, _Claim
from weave_py.router.flow_cache import kernel_bindings
from weave_py.router.flow_cache.kernel_bindings import KernelBindings
from weave_py.shared.runtime.timing import TIMING

OURSELF, PEER, OTHER = map(PeerName, (1, 2, 3))
ONE, TWO, MAC, NEW_MAC = bytes((10, 32, 0, 1)), bytes((10, 32, 0, 2)), b"\2mac-a", b"\2mac-b"
BRIDGE = 7
LOG = logging.getLogger("test")


class Host:
    """The mesh's bindings, and a stand-in for the kernel's map."""

    def __init__(self, inherited: dict[bytes, KernelBinding]) -> None:
        router: Any = SimpleNamespace(ourself=OURSELF)
        self.bindings = Bindings("weave", router, LOG)
        self.bindings._replica = SimpleNamespace(publish=lambda changes: None)  # type: ignore[assignment]
        self.entries, self.invalidations, self.max_bindings = inherited, 0, MAX_BINDINGS
        self.set_binding = lambda address, binding, now: inherited.update({address: binding})
        self.delete_binding = inherited.pop

    def list_bindings(self) -> dict[bytes, KernelBinding]:
        return dict(self.entries)

    def revoke_flows(self, addresses: tuple[bytes, ...]) -> None:
        self.invalidations += len(addresses)

    def advertise(self, host: PeerName, macs: dict[bytes, bytes]) -> None:
        update: Any = SimpleNamespace(version=SimpleNamespace(origin=host), base=0, content=macs)
        self.bindings.table.apply(update)

    async def expect(self, entries: dict[bytes, KernelBinding], invalidations: int) -> None:
        async with asyncio.timeout(60):
            while (self.entries, self.invalidations) != (entries, invalidations):
                await asyncio.sleep(0.001)


@asynccontextmanager
async def running(
    monkeypatch: pytest.MonkeyPatch, inherited: dict[bytes, KernelBinding], retention: float = 1e6
) -> AsyncIterator[Host]:
    timing = TIMING._replace(startup_deferral=0, binding_retry=0, binding_retention=retention)
    monkeypatch.setattr(kernel_bindings, "TIMING", timing)
    host = Host(inherited)
    task = asyncio.create_task(KernelBindings(host.bindings, host, LOG).run())  # type: ignore[arg-type]
    try:
        yield host
    finally:
        task.cancel()


async def test_own_addresses_have_their_port_and_a_new_port_invalidates(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running(monkeypatch, {}) as host:
        for port, invalidations in ((20, 0), (21, 1)):
            host.bindings._publish_claims({_Claim(port, ONE, MAC), _Claim(BRIDGE, TWO, NEW_MAC)}, BRIDGE)
            await host.expect({ONE: KernelBinding(MAC, None, port), TWO: KernelBinding(NEW_MAC, None)}, invalidations)
        host.bindings._publish_claims(set(), BRIDGE)
        await host.expect({}, 3)


async def test_contested_moved_and_withdrawn_addresses_invalidate(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running(monkeypatch, {}) as host:
        host.advertise(PEER, {ONE: MAC, TWO: MAC})
        await host.expect({ONE: KernelBinding(MAC, PEER), TWO: KernelBinding(MAC, PEER)}, 0)
        host.advertise(PEER, {ONE: MAC})
        await host.expect({ONE: KernelBinding(MAC, PEER)}, 1)
        host.advertise(OTHER, {ONE: NEW_MAC})
        await host.expect({}, 2)
        host.advertise(PEER, {})
        await host.expect({ONE: KernelBinding(NEW_MAC, OTHER)}, 2)


async def test_refused_write_is_logged_once_and_repeated(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    refusals = [KernelError("no memory")] * 3

    def set_binding(address: bytes, binding: KernelBinding, now: float) -> None:
        if refusals:
            raise refusals.pop()
        host.entries[address] = binding

    async with running(monkeypatch, {}) as host:
        host.set_binding = set_binding  # type: ignore[assignment]
        host.advertise(PEER, {ONE: MAC})
        await host.expect({ONE: KernelBinding(MAC, PEER)}, 0)
    assert caplog.text.count("no memory") == 1


def test_map_has_room_for_all_bindings_of_the_mesh() -> None:
    assert read_object().maps["bindings"].max_entries == MAX_BINDINGS


async def test_full_map_is_reported_and_still_follows_its_addresses(caplog: pytest.LogCaptureFixture) -> None:
    host = Host({ONE: KernelBinding(MAC, PEER)})
    writer, host.max_bindings = KernelBindings(host.bindings, host, LOG), 1  # type: ignore[arg-type]
    host.advertise(PEER, {ONE: NEW_MAC, TWO: MAC})
    await writer._update_map()
    writer._full.clear()
    assert host.entries == {ONE: KernelBinding(NEW_MAC, PEER)} and "holds only 1 addresses" in caplog.text


@pytest.mark.parametrize("expires", [False, True])
async def test_entries_of_absent_routers_are_retained_for_a_while(
    monkeypatch: pytest.MonkeyPatch, expires: bool
) -> None:
    marker, own, remote = bytes(4), KernelBinding(MAC, None, 20), KernelBinding(MAC, PEER)
    async with running(monkeypatch, {ONE: own}, 0.01 if expires else 1e6) as host:
        host.advertise(PEER, {TWO: MAC})
        await host.expect({TWO: remote} if expires else {ONE: own, TWO: remote}, int(expires))
        host.bindings.table.drop(PEER)
        host.advertise(OTHER, {marker: MAC})
        retained = {} if expires else {ONE: own, TWO: remote}
        await host.expect({**retained, marker: KernelBinding(MAC, OTHER)}, 2 * expires)


@pytest.mark.parametrize("size", [10, 2500])
async def test_withdrawn_address_costs_the_same_among_many(monkeypatch: pytest.MonkeyPatch, size: int) -> None:
    others = {number.to_bytes(4, "big"): KernelBinding(MAC, OTHER) for number in range(size)}
    async with running(monkeypatch, {}) as host:
        host.advertise(OTHER, dict.fromkeys((*others, ONE), MAC))
        await host.expect({**others, ONE: KernelBinding(MAC, OTHER)}, 0)
        examined: list[bytes] = []
        monkeypatch.setattr(KernelBindings, "_build_entry", staticmethod(examined.append))
        host.advertise(OTHER, dict.fromkeys(others, MAC))
        await host.expect(others, 1)
    assert examined == [ONE]


@pytest.mark.parametrize("count", [30, 3000])
async def test_earlier_changes_leave_no_slots_for_later_ones_to_visit(count: int) -> None:
    host = Host({})
    writer = KernelBindings(host.bindings, host, LOG)  # type: ignore[arg-type]
    host.advertise(PEER, {number.to_bytes(4): MAC for number in range(count)})
    while len(host.entries) < count:
        await writer._update_map()
    assert sys.getsizeof(writer._changed) == sys.getsizeof(set())
