"""The list of direct peers reaches the disk, also after a failed write, and names are followed."""

import asyncio
import logging
import socket
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from mesh.base.config import MeshConfig
from mesh.base.timing import TIMING
from mesh.tcp import MeshService
from tests.mesh.sim import Clock, SimOverlay
from weave_py.router.links import direct_peers
from weave_py.shared.store.store import StoreError


async def test_failed_write_of_peers_is_retried_and_logged_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(direct_peers, "TIMING", direct_peers.TIMING._replace(store_retry=0.01))
    failures, stored = [StoreError("no space left on the disk")] * 2, asyncio.Queue[list[str]]()
    loop = asyncio.get_running_loop()

    def write(peers: list[str]) -> None:
        if failures:
            raise failures.pop()
        loop.call_soon_threadsafe(stored.put_nowait, peers)

    maker = SimpleNamespace(direct_peers=["kept", "forgotten"])
    service: Any = SimpleNamespace(
        router=SimpleNamespace(connection_maker=maker), forget=lambda peers: maker.direct_peers.pop()
    )
    store: Any = SimpleNamespace(set_direct_peers=write)
    direct_peers.DirectPeers([], service, store, logging.getLogger("peers")).forget(["forgotten"])
    assert await asyncio.wait_for(stored.get(), 60) == ["kept"]
    assert len(caplog.messages) == 1


@pytest.mark.parametrize("at_launch", [True, False])
async def test_name_of_a_peer_that_does_not_answer_is_resolved_again(
    monkeypatch: pytest.MonkeyPatch, at_launch: bool
) -> None:
    monkeypatch.setattr(direct_peers, "TIMING", direct_peers.TIMING._replace(resolve_again=0.01))
    loop, log, answers = asyncio.get_running_loop(), logging.getLogger("peers"), ["127.0.0.2", None, "127.0.0.3"]

    async def resolve(*_: object, **__: object) -> list[tuple[Any, ...]]:
        if (answer := answers.pop(0) if answers else "127.0.0.3") is None:
            raise socket.gaierror(socket.EAI_AGAIN, "try again")
        return [(0, 0, 0, "", (answer, 0))]

    monkeypatch.setattr(loop, "getaddrinfo", resolve)
    service = MeshService(MeshConfig(name=1, nickname="one", host="127.0.0.1", port=0), uid=1, rng=Random(1), log=log)
    service.attach_overlay(SimOverlay(Clock(), 0.0))
    store: Any = SimpleNamespace(set_direct_peers=lambda peers: None)
    with socket.create_server(("127.0.0.3", 0)) as moved, socket.socket() as refusing:
        moved.setblocking(False)
        refusing.bind(("127.0.0.2", moved.getsockname()[1]))
        name = f"hub.example:{moved.getsockname()[1]}"
        peers = direct_peers.DirectPeers([name] * at_launch, service, store, log)
        await service.start()
        running = asyncio.create_task(peers.run())
        try:
            if not at_launch:
                await asyncio.sleep(0.05)
                await peers.connect([name], replace=False)
            accepted, _ = await asyncio.wait_for(loop.sock_accept(moved), 60)
            accepted.close()
        finally:
            running.cancel()
            await asyncio.wait([running])
            await service.stop()


async def test_stalled_lookup_delays_no_other_name_and_is_not_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(direct_peers, "TIMING", direct_peers.TIMING._replace(resolve_again=0.01))
    log, lookups, repeated = logging.getLogger("peers"), list[str](), asyncio.Event()

    async def resolve(host: str, *_: object, **__: object) -> list[tuple[Any, ...]]:
        lookups.append(host)
        if host == "stalled.example" and lookups.count(host) > 1:
            await asyncio.Event().wait()
        if lookups.count(host) > 3:
            repeated.set()
        return [(0, 0, 0, "", ("127.0.0.2", 0))]

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", resolve)
    config = MeshConfig(name=1, nickname="one", host="127.0.0.1", port=0)
    service = MeshService(config, uid=1, rng=Random(1), log=log, timing=TIMING._replace(resolve_timeout=600))
    service.attach_overlay(SimOverlay(Clock(), 0.0))
    store: Any = SimpleNamespace(set_direct_peers=lambda peers: None)
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.2", 0))
        names = [f"{host}.example:{refusing.getsockname()[1]}" for host in ("stalled", "hub")]
        await service.start()
        running = asyncio.create_task(direct_peers.DirectPeers(names, service, store, log).run())
        try:
            await asyncio.wait_for(repeated.wait(), 30)
        finally:
            running.cancel()
            await asyncio.wait([running])
            await service.stop()
    assert lookups.count("stalled.example") == 2


def test_dormant_host_follows_a_name_within_15_seconds() -> None:
    stalled_after = 2 * TIMING.nat_probe + TIMING.silence + TIMING.queue_allowance
    assert stalled_after + direct_peers.TIMING.resolve_again < 15


@pytest.mark.parametrize("command", ["forget", "replace"])
async def test_peer_removed_during_its_lookup_stays_removed(monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    async def resolve(*_: object, **__: object) -> list[tuple[Any, ...]]:
        if command == "forget":
            peers.forget(["hub.example"])
        else:
            await peers.connect([], replace=True)
        return [(0, 0, 0, "", ("127.0.0.2", 0))]

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", resolve)
    log = logging.getLogger("peers")
    service = MeshService(MeshConfig(name=1, nickname="one"), uid=1, rng=Random(1), log=log)
    service.router.connection_maker.stop()
    store: Any = SimpleNamespace(set_direct_peers=lambda peers: None)
    peers = direct_peers.DirectPeers(["hub.example"], service, store, log)
    await peers._resolve_new_peers()
    assert not service.router.connection_maker.direct_peers
