"""The router notices a rule that is appended with legacy iptables before its periodic check."""

import asyncio
import contextlib
import logging

import pytest

from tests.namespaces import namespace, within
from tests.weave_py.hosts.docker.stand_in import running, until
from tests.weave_py.router.bridge.iptables import LEGACY, iptables, works
from weave_py.router.bridge import exposure
from weave_py.router.bridge.firewall.plan import FirewallPlan
from weave_py.router.bridge.host_model import HostModel
from weave_py.shared.runtime import reconciler
from weave_py.shared.store.store import Store


@pytest.mark.parametrize("program", [LEGACY, "ip6tables-legacy"])
def test_appended_rule_ends_the_wait_for_the_next_check(program, tmp_path, monkeypatch):
    monkeypatch.setattr(reconciler, "until_aligned_tick", lambda interval, now: 3600 if interval > 1 else 0.01)
    monkeypatch.setattr(exposure, "_RULES_CHECK_PAUSE_S", 0)

    async def append_and_wait():
        model = HostModel()
        component = exposure.Exposure(FirewallPlan("weave"), model, store, logging.getLogger(__name__))
        async with running(component.run()):
            for _ in range(3):
                iptables(host, program, "-A", "FORWARD", "-i", "weave", "-j", "DROP")
                await until(lambda: "weave: " in iptables(host, program, "-S", "FORWARD").splitlines()[-1])
        await model.stop()

    with namespace() as host, contextlib.closing(Store(f"{tmp_path}/")) as store:
        works(host, program)
        iptables(host, program, "-P", "FORWARD", "DROP")
        within(host, lambda: asyncio.run(append_and_wait()))
