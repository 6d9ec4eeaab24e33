"""Events: their aggregation, their rate limit, and what is written to the API server."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator

import pytest

from tests.weave_py.shared.kube_api.api_server import ApiServer
from tests.weave_py.shared.kube_api.members import until
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig
from weave_py.shared.kube_api.event_queue import (
    COMBINED,
    EVENT_REPEAT_S,
    MAX_SERIES,
    MESSAGE_BURST,
    WRITE_BURST,
    EventQueue,
    Subject,
)
from weave_py.shared.kube_api.events import EventRecorder

NODE = Subject("Node", "", "n1", "n1")
LOG = logging.getLogger("test.events")


def add(queue: EventQueue, message: str, subject: Subject = NODE, now: float = 0) -> None:
    queue.add(subject, "LinkDown", message, warning=True, now=now, unix_time=now)


def drain(queue: EventQueue, now: float = 0) -> list[tuple[float, str, int]]:
    """Write everything as early as allowed. Returns the time, message and count of each write."""
    writes = []
    while (found := queue.find_next(now)) is not None:
        series, delay = found
        now += delay
        writes.append((now, series.message, series.count))
        queue.record_written(series, series.count, now)
    return writes


def test_repetitions_are_counted_and_do_not_delay_other_events() -> None:
    queue = EventQueue()
    add(queue, "a")
    assert drain(queue) == [(0, "a", 1)]
    for _ in range(500):
        add(queue, "a", now=1)
    add(queue, "b", now=1)
    assert drain(queue, 1) == [(1, "b", 1), (EVENT_REPEAT_S, "a", 501)]


def test_many_messages_of_one_reason_are_combined_and_the_last_is_shown() -> None:
    queue = EventQueue()
    for number in range(200):
        add(queue, f"peer {number}")
    add(queue, "a pod's", Subject("Pod", "default", "web", "u"))
    assert drain(queue)[MESSAGE_BURST:] == [(0, f"{COMBINED}peer 199", 200 - MESSAGE_BURST), (0, "a pod's", 1)]


def test_flood_of_subjects_is_bounded_in_rate_and_memory() -> None:
    queue = EventQueue()
    for number in range(MAX_SERIES + 50):
        add(queue, "a", Subject("Pod", "default", f"p{number}", ""))
    times = [at for at, _, _ in drain(queue)]
    assert len(times) == MAX_SERIES
    assert times.count(0) <= WRITE_BURST + 1
    assert times[-1] > MAX_SERIES


def test_message_is_one_line_within_the_servers_limit() -> None:
    queue = EventQueue()
    add(queue, "a\nb" + "ü" * 5000)
    [(_, message, _)] = drain(queue)
    assert message.startswith("a\\nbü")
    assert len((COMBINED + message).encode()) <= 1024


@contextlib.asynccontextmanager
async def recording(server: ApiServer, clock: list[float]) -> AsyncIterator[EventRecorder]:
    recorder = EventRecorder("n1", LOG, clock=lambda: clock[0])
    async with KubeClient(ApiConfig(server.url, token="t")) as client:
        task = asyncio.create_task(recorder.run(client))
        yield recorder
        assert not task.done()
        task.cancel()
        await asyncio.wait([task])


async def test_event_is_created_then_patched_and_created_again_after_it_expired() -> None:
    clock = [0.0]
    async with ApiServer() as server, recording(server, clock) as recorder:

        async def repeat(count: int) -> None:
            clock[0] += EVENT_REPEAT_S
            recorder.record_pod_event("shop", "web", "uid-1", "NoAddress", "the range is exhausted")
            await until(lambda: [event["count"] for event in server.objects.all("events")] == [count])
            # The response reaches the recorder after the server has stored the object.
            await until(lambda: recorder._queue.find_next(clock[0]) is None)

        server.objects.put("namespaces", {"metadata": {"name": "shop"}})
        server.fail(503, path="/events")
        await repeat(1)
        await repeat(2)
        [event] = server.objects.all("events")
        pod = {"apiVersion": "v1", "kind": "Pod", "namespace": "shop", "name": "web", "uid": "uid-1"}
        assert (event["involvedObject"], event["type"], event["metadata"]["namespace"]) == (pod, "Warning", "shop")
        server.objects.remove("events", event["metadata"]["name"], "shop")
        await repeat(3)


async def test_missing_rights_cost_one_log_line(caplog: pytest.LogCaptureFixture) -> None:
    async with ApiServer() as server, recording(server, [0.0]) as recorder:
        server.allow("t", "weave-net", [])
        for number in range(3):
            recorder.record_node_event("LinkDown", f"peer {number}")
        await until(lambda: len(server.refused) == 3)
        server.allow("t")
        recorder.record_node_event("LinkUp", "peer 0", warning=False)
        await until(lambda: [event["type"] for event in server.objects.all("events")] == ["Normal"])
    assert [record.levelname for record in caplog.records if record.levelno > logging.DEBUG] == ["WARNING"]
