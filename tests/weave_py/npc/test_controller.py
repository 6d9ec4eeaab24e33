"""The controller's ordering of commits and the supervision of its tasks, with a table in memory."""

import asyncio
import logging
import socket
from collections.abc import Iterator
from ipaddress import ip_address
from typing import Any, cast

import pytest

from weave_py.npc.admitted import AdmittedPods, PodInterfaces
from weave_py.npc.compiler.base_chains import Options
from weave_py.npc.compiler.plan import Change, Plan
from weave_py.npc.controller import Controller
from weave_py.npc.kinds import KINDS, NODE, POD
from weave_py.npc.model.cluster import Model

ADDRESS = ip_address("10.32.0.5").packed
DB = {"metadata": {"namespace": "shop", "name": "db", "uid": "1"}, "spec": {"nodeName": "n1"}}


class MemoryTable:
    """Counts full writes. `events` never becomes readable."""

    def __init__(self, events: socket.socket) -> None:
        self.events = events
        self.refused: dict[str, str] = {}
        self.writes = 0

    def audit(self, plan: Plan) -> list[str]:
        return ["the table is missing"]

    def replace(self, plan: Plan) -> None:
        self.writes += 1

    def apply(self, change: Change, after: Plan) -> None:
        raise RuntimeError("injected fault")


@pytest.fixture
def table() -> Iterator[MemoryTable]:
    events, other_end = socket.socketpair()
    with events, other_end:
        yield MemoryTable(events)


def make_controller(table: MemoryTable, **options: Any) -> Controller:
    controller = Controller(Model(), "n1", Options(), cast(Any, table), logging.getLogger("test"), **options)
    controller.apply(NODE, NODE.trim({"metadata": {"name": "n1"}}))
    controller.apply(POD, POD.trim(DB))
    return controller


async def start(controller: Controller) -> asyncio.Task[None]:
    running = asyncio.create_task(controller.run())
    await asyncio.sleep(0)
    return running


async def test_crashed_commit_ends_the_controller_although_its_caller_was_cancelled(table: MemoryTable) -> None:
    """The planner has consumed the change by then, so the table would silently lack it."""
    controller = make_controller(table)
    running = await start(controller)
    for kind in KINDS:
        controller.mark_listed(kind)
    assert await controller.commit()
    admitting = asyncio.create_task(controller.admit("shop", "db", "1", [ADDRESS]))
    await asyncio.sleep(0)
    admitting.cancel()
    with pytest.raises(ExceptionGroup) as raised:
        await asyncio.wait_for(running, 60)
    assert [str(error) for error in raised.value.exceptions] == ["injected fault"]


async def test_release_before_the_policies_are_listed_leaves_the_previous_table_in_force(table: MemoryTable) -> None:
    admitted = AdmittedPods(None)
    admitted.pods["shop", "db"] = PodInterfaces("1", {"eth0": (ADDRESS,)})
    controller = make_controller(table, admitted=admitted)
    running = await start(controller)
    try:
        controller.mark_listed(POD)
        await controller.release("shop", "db", "1", "eth0")
        assert (table.writes, controller.ready) == (0, False)
        for kind in KINDS:
            controller.mark_listed(kind)
        assert await controller.commit()
        assert (table.writes, controller.ready, admitted.pods) == (1, True, {})
    finally:
        running.cancel()
