"""When the rules of unexposed subnets are written. tests/weave_py/cli/test_netavark.py shows their effect."""

import asyncio
import errno
import logging
import time
from unittest.mock import Mock

import pytest

from lab.net import NETNS, inside, run
from linux.netns import run_in_namespace
from linux.nft import audit, readback
from linux.nft.expressions import accept
from linux.nft.own_tables import FIREWALL
from linux.nft.wire import NftError
from tests.namespaces import namespace
from weave_py.router.bridge.firewall import isolated_subnets
from weave_py.router.cni.subnet_gateway import SubnetGateway


def test_flushed_ruleset_is_restored_without_waiting_for_the_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    async def flush_rules(host: str) -> None:
        exposure = Mock(bridge="weave", exposed=(), lock=asyncio.Lock(), restored=asyncio.Event())
        exposure.restored.set()
        store = Mock(flag=lambda name: "10.41.0.0/24")
        gateway, passes = SubnetGateway(exposure, store, (), None, logging.getLogger()), asyncio.Queue[None]()
        monkeypatch.setattr(gateway, "_reconcile", lambda: passes.put(None))
        task = asyncio.create_task(gateway.run())
        async with asyncio.timeout(60):
            await passes.get()
            run(*inside(host, "nft", "flush", "ruleset"))
            await passes.get()
        task.cancel()

    monkeypatch.setattr(SubnetGateway, "_choose_interval", lambda self: 0.0)
    with namespace() as host:
        run(*inside(host, "nft", "add", "table", "inet", "weave"))
        run_in_namespace(str(NETNS / host), lambda: asyncio.run(flush_rules(host)))


def test_rules_that_never_compare_equal_are_rewritten_at_a_limited_rate(monkeypatch: pytest.MonkeyPatch) -> None:
    async def measure_pause() -> float:
        async def write_rules() -> None:
            rules = FIREWALL.describe()
            rules.add_chain("isolated")
            rules.add_rule("isolated", accept())
            if FIREWALL.ensure(rules):
                await writes.put(time.monotonic())

        exposure = Mock(bridge="weave", exposed=(), lock=asyncio.Lock(), restored=asyncio.Event())
        exposure.restored.set()
        gateway = SubnetGateway(exposure, Mock(flag=lambda name: ""), (), None, logging.getLogger())
        monkeypatch.setattr(gateway, "_reconcile", write_rules)
        writes, task = asyncio.Queue[float](), asyncio.create_task(gateway.run())
        async with asyncio.timeout(60):
            first, second = await writes.get(), await writes.get()
        task.cancel()
        return second - first

    monkeypatch.setattr(audit, "_decode_plain_expression", lambda encoded: object())
    with namespace() as host:
        assert run_in_namespace(str(NETNS / host), lambda: asyncio.run(measure_pause())) > 0.4


def test_unreadable_rules_do_not_count_as_absent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readback, "find_chain", Mock(side_effect=NftError("no memory", errno.ENOBUFS)))
    with pytest.raises(NftError):
        isolated_subnets.has_rules()
