"""The router notices a rule that is appended with legacy iptables before its periodic check."""

import asyncio
import contextlib
import logging

import pytest

from tests.namespaces import namespace, within
from tests.weave_py.bridge.iptables import LEGACY, iptables, works
from weave_py.bridge import exposure
from weave_py.bridge.firewall.plan import FirewallPlan
from weave_py.store.store import Store


@pytest.mark.parametrize("program", [LEGACY, "ip6tables-legacy"])
def test_appended_rule_ends_the_wait_for_the_next_check(program, tmp_path, monkeypatch):
    monkeypatch.setattr(exposure, "until_aligned_tick", lambda *_: 3600)

    async def append_and_wait():
        component = exposure.Exposure(FirewallPlan("weave"), store, logging.getLogger(__name__))
        iptables(host, program, "-A", "FORWARD", "-i", "weave", "-j", "DROP")
        waiting = asyncio.create_task(component._await_next_check(asyncio.Event()))
        done, _ = await asyncio.wait([waiting], timeout=60)
        return [task.result() for task in done]

    with namespace() as host, contextlib.closing(Store(f"{tmp_path}/")) as store:
        works(host, program)
        iptables(host, program, "-P", "FORWARD", "DROP")
        assert within(host, lambda: asyncio.run(append_and_wait())) == [None]
