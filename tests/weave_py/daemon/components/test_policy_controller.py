"""The router's questions to weave-npc before a pod starts, and the results."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from weave_py.cni.errors import TRY_AGAIN_LATER, CniError
from weave_py.daemon.components.policy_controller import PolicyController

POD = {"IgnoreUnknown": "1", "K8S_POD_NAMESPACE": "shop", "K8S_POD_NAME": "db", "K8S_POD_UID": "u", "interface": "c/e"}


@asynccontextmanager
async def answering(path: Path, answer: Any) -> AsyncIterator[list[Any]]:
    """Somebody who gives this answer to everything; what was asked."""
    asked = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        asked.append(json.loads(await reader.readline()))
        writer.write(json.dumps(answer).encode() + b"\n")
        await writer.drain()
        writer.close()

    server = await asyncio.start_unix_server(serve, path)
    async with server:
        yield asked


async def test_a_pod_waits(tmp_path: Path) -> None:
    async with answering(tmp_path / "s", {"ok": True}) as asked:
        policy = PolicyController(str(tmp_path / "s"))
        await policy.ready(["10.32.0.5"], POD)
        await policy.gone(POD)
    identity = {"namespace": "shop", "name": "db", "uid": "u", "interface": "c/e"}
    assert asked == [{"wait": ["10.32.0.5"], **identity}, {"release": True, **identity}]


async def test_what_is_no_pod_does_not_wait(tmp_path: Path) -> None:
    policy = PolicyController(str(tmp_path / "nobody"))
    # podman names its container, too, but no namespace.
    await policy.ready(["10.32.0.5"], {"IgnoreUnknown": "1", "K8S_POD_NAME": "of podman"})
    await policy.gone({})


@pytest.mark.parametrize("answer", [{"ok": False, "reason": "not yet"}, {"error": "what"}, [], None])
async def test_a_refusal_is_tried_again_later(tmp_path: Path, answer: Any) -> None:
    async with answering(tmp_path / "s", answer):
        with pytest.raises(CniError) as raised:
            await PolicyController(str(tmp_path / "s"), patience=0).ready(["10.32.0.5"], POD)
    assert raised.value.code == TRY_AGAIN_LATER


async def test_nobody_there_is_a_refusal(tmp_path: Path) -> None:
    with pytest.raises(CniError, match="weave-npc does not answer") as raised:
        await PolicyController(str(tmp_path / "nobody"), patience=0).ready(["10.32.0.5"], POD)
    assert raised.value.code == TRY_AGAIN_LATER


async def test_one_that_is_being_started_is_waited_for(tmp_path: Path) -> None:
    """As when a node's pod of ours is replaced: router and weave-npc come up beside each other."""
    waiting = asyncio.create_task(PolicyController(str(tmp_path / "s"), patience=20).ready(["10.32.0.5"], POD))
    await asyncio.sleep(0.3)
    async with answering(tmp_path / "s", {"ok": False, "reason": "not all is known yet"}) as asked:
        while not asked:
            await asyncio.sleep(0.01)
        assert not waiting.done()
    (tmp_path / "s").unlink(missing_ok=True)
    async with answering(tmp_path / "s", {"ok": True}):
        await asyncio.wait_for(waiting, 120)
