"""The list of direct peers reaches the disk, also after a failed write."""

import asyncio
import logging
from types import SimpleNamespace
from typing import Any

import pytest

from weave_py.daemon.components import direct_peers
from weave_py.store.store import StoreError


async def test_failed_write_of_peers_is_retried_and_logged_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(direct_peers, "TIMING", direct_peers.TIMING._replace(store_retry=0.01))
    failures, stored = [StoreError("no space left on the disk")] * 2, asyncio.Queue[list[str]]()

    def write(peers: list[str]) -> None:
        if failures:
            raise failures.pop()
        stored.put_nowait(peers)

    maker = SimpleNamespace(direct_peers=["kept", "forgotten"])
    service: Any = SimpleNamespace(
        router=SimpleNamespace(connection_maker=maker), forget=lambda peers: maker.direct_peers.pop()
    )
    store: Any = SimpleNamespace(set_direct_peers=write)
    direct_peers.DirectPeers([], service, store, logging.getLogger("peers")).forget(["forgotten"])
    assert await asyncio.wait_for(stored.get(), 60) == ["kept"]
    assert len(caplog.messages) == 1
