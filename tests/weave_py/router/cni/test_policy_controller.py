"""The router's queries to weave-npc before a pod starts, and the results."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from weave_py.router.cni.errors import TRY_AGAIN_LATER, CniError
from weave_py.router.cni.policy_client import PolicyClient
from weave_py.router.cni.start_check import StartCheck

POD = {"IgnoreUnknown": "1", "K8S_POD_NAMESPACE": "shop", "K8S_POD_NAME": "db", "K8S_POD_UID": "u", "interface": "c/e"}


@asynccontextmanager
async def answering(path: Path, answer: Any) -> AsyncIterator[list[Any]]:
    """A server that gives this response to every query. Yields the queries that it receives."""
    queries = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        queries.append(json.loads(await reader.readline()))
        writer.write(json.dumps(answer).encode() + b"\n")
        await writer.drain()
        writer.close()

    server = await asyncio.start_unix_server(serve, path)
    async with server:
        yield queries


async def test_pod_start_and_release_are_sent_to_npc(tmp_path: Path) -> None:
    async with answering(tmp_path / "s", {"ok": True}) as queries:
        policy = PolicyClient(str(tmp_path / "s"))
        await policy.announce_pod(["10.32.0.5"], POD)
        await policy.wait_until_enforced(["10.32.0.5"], POD)
        await policy.report_removal(POD)
    identity = {"namespace": "shop", "name": "db", "uid": "u", "interface": "c/e"}
    events = [{"expect": ["10.32.0.5"]}, {"wait": ["10.32.0.5"]}, {"release": True}]
    assert queries == [{**event, **identity} for event in events]


async def test_container_outside_kubernetes_does_not_wait(tmp_path: Path) -> None:
    policy = PolicyClient(str(tmp_path / "nobody"))
    # podman names its container, too, but no namespace.
    await policy.wait_until_enforced(["10.32.0.5"], {"IgnoreUnknown": "1", "K8S_POD_NAME": "of podman"})
    await policy.report_removal({})


@pytest.mark.parametrize("answer", [{"ok": False, "reason": "not yet"}, {"error": "what"}, [], None])
async def test_refusal_makes_the_runtime_retry(tmp_path: Path, answer: Any) -> None:
    async with answering(tmp_path / "s", answer):
        with pytest.raises(CniError) as raised:
            await PolicyClient(str(tmp_path / "s"), start_timeout=0).wait_until_enforced(["10.32.0.5"], POD)
    assert raised.value.code == TRY_AGAIN_LATER


async def test_absent_npc_makes_the_runtime_retry(tmp_path: Path) -> None:
    with pytest.raises(CniError, match="weave-npc does not answer") as raised:
        await PolicyClient(str(tmp_path / "nobody"), start_timeout=0).wait_until_enforced(["10.32.0.5"], POD)
    assert raised.value.code == TRY_AGAIN_LATER


async def test_pod_waits_for_a_starting_npc(tmp_path: Path) -> None:
    """When a node's weave pod is replaced, the router and weave-npc start at the same time."""
    waiting = asyncio.create_task(
        PolicyClient(str(tmp_path / "s"), start_timeout=20).wait_until_enforced(["10.32.0.5"], POD)
    )
    await asyncio.sleep(0.3)
    async with answering(tmp_path / "s", {"ok": False, "reason": "not all is known yet"}) as queries:
        while not queries:
            await asyncio.sleep(0.01)
        assert not waiting.done()
    (tmp_path / "s").unlink(missing_ok=True)
    async with answering(tmp_path / "s", {"ok": True}):
        await asyncio.wait_for(waiting, 120)


@pytest.mark.parametrize("healthy", [{"answer": ""}, {"error": "unknown request 'obstacle'"}])
async def test_npc_is_a_lasting_obstacle_only_after_a_minute_without_a_break(tmp_path: Path, healthy: Any) -> None:
    now, path = 0, tmp_path / "s"
    check = StartCheck(lambda: True, PolicyClient(str(path)), lambda: now)
    assert not (await check.find_obstacle()).is_lasting
    async with answering(path, healthy) as queries:
        assert [await check.confirm_obstacle(), await check.confirm_obstacle()] == [None, None]
        assert queries == [{"ask": "obstacle"}]
    now = 100
    assert not (await check.find_obstacle()).is_lasting
    now = 160
    async with answering(path, {"answer": "still waiting for the list of: pods"}):
        obstacle = await check.confirm_obstacle()
    assert obstacle.is_lasting and "still waiting for the list of: pods" in obstacle.text
