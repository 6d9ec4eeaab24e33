"""The list of given peers reaches the disk, also after a failed write."""

import logging
from types import SimpleNamespace
from typing import Any

import pytest

from tests.weave_py.ipam.test_service import until
from weave_py.daemon.components import direct_peers
from weave_py.store.store import StoreError


async def test_failed_write_is_repeated(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(direct_peers, "_AGAIN_S", 0.01)
    failures, stored = [StoreError("no space left on the disk")] * 2, list[str]()

    def write(peers: list[str]) -> None:
        if failures:
            raise failures.pop()
        stored[:] = peers

    maker = SimpleNamespace(targets=["kept", "forgotten"])
    service: Any = SimpleNamespace(router=SimpleNamespace(maker=maker), forget=lambda peers: maker.targets.pop())
    store: Any = SimpleNamespace(set_direct_peers=write)
    direct_peers.DirectPeers([], service, store, logging.getLogger("peers")).forget(["forgotten"])
    await until(lambda: stored == ["kept"], 10)
    assert len(caplog.messages) == 1
