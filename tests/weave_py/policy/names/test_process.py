"""The learner's requests, with a real queue."""

import asyncio
import contextlib
from collections import Counter
from ipaddress import ip_address

from tests.namespaces import namespace, within
from tests.weave_py.policy.names.resolvers import Resolver, look_up
from weave_py.policy.names.process import LearnerProcess
from weave_py.policy.names.queue_table import QueueTable

_LOOPBACK = "127.0.0.1"


def test_paused_learner_holds_no_response_until_the_next_sync() -> None:
    async def count_held() -> list[int]:
        counts: Counter[str] = Counter()
        held = []
        learner = await LearnerProcess.start(300, counts)
        try:
            for topic in ("sync", "pause", "sync"):
                await learner.ask(topic, patterns=[], repair=False, domain="00")
                look_up("n1.example.com", server=_LOOPBACK)
                await learner.ask("count")
                held.append(counts.pop("responses", 0))
        finally:
            await learner.stop()
        return held

    def work() -> list[int]:
        addresses = {ip_address(_LOOPBACK).packed}
        with contextlib.closing(Resolver([_LOOPBACK])), contextlib.closing(QueueTable()) as table:
            table.write(addresses, addresses)
            return asyncio.run(count_held())

    with namespace() as host:
        assert within(host, work) == [1, 0, 1]
