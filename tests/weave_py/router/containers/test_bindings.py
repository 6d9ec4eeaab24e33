"""Which addresses a starting router announces. `tests/e2e/test_neighbours.py` covers the frames."""

import asyncio
import logging
import socket
from types import SimpleNamespace

from weave_py.router.containers import bindings


async def test_first_scan_announces_only_containers_that_are_younger_than_the_router(monkeypatch):
    older = SimpleNamespace(mac=b"\2\0\0\0\0\1", addresses=[bytes((10, 32, 0, 1))])
    younger = SimpleNamespace(mac=b"\2\0\0\0\0\2", addresses=[bytes((10, 32, 0, 2))])
    loop, announced = asyncio.get_running_loop(), asyncio.Queue()
    quiet = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    monitor = SimpleNamespace(index=2, fileno=quiet.fileno, close=quiet.close)
    monkeypatch.setattr(socket, "if_nameindex", lambda: [(2, "weave"), (3, "vethwepl1")])
    monkeypatch.setattr(bindings, "AddressMonitor", lambda bridge: monitor)
    monkeypatch.setattr(bindings, "_scan_bridge", lambda *_: {3: older, 4: younger})
    monkeypatch.setattr(bindings, "_probe_ports", lambda bridge, claims: claims)
    monkeypatch.setattr(
        bindings,
        "_announce_sole_owners",
        lambda bridge, macs, ports: loop.call_soon_threadsafe(announced.put_nowait, macs),
    )
    component = bindings.Bindings("weave", SimpleNamespace(ourself=1), logging.getLogger("test"))
    component._replica = SimpleNamespace(publish=lambda changes: None)
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(run()) for run in component.list_tasks().values()]
        macs = await asyncio.wait_for(announced.get(), 30)
        for task in tasks:
            task.cancel()
    assert macs == {younger.addresses[0]: younger.mac}


def test_address_that_answers_only_from_another_host_is_not_announced(monkeypatch):
    stayed, moved, exposed = (bytes((10, 32, 0, number)) for number in (1, 2, 3))
    macs, announced = {address: b"\2\0" + address for address in (stayed, moved, exposed)}, []
    monkeypatch.setattr(bindings, "find_owners", lambda *_: dict.fromkeys(macs.items(), False))
    monkeypatch.setattr(bindings, "_probe_ports", lambda _, claims: {claim for claim in claims if claim.port == 3})
    monkeypatch.setattr(bindings, "announce_bindings", lambda _, entries: announced.extend(entries))
    bindings._announce_sole_owners("weave", macs, {stayed: 3, moved: 4, exposed: 0})
    assert [mac for mac, *_ in announced] == [macs[stayed], macs[exposed]]
