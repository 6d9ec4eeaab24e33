"""The order in which workers get Services."""

from weave_py.kubernetes.clusters.services.model import ServiceKey
from weave_py.kubernetes.clusters.services.work_queue import WorkQueue


async def test_urgent_service_comes_first_and_goes_to_one_worker_at_a_time() -> None:
    queue = WorkQueue()
    first, second, urgent = (ServiceKey("shop", name) for name in "abc")
    for key in (first, second, urgent, first):
        queue.add(key)
    queue.add(urgent, urgent=True)
    assert await queue.take() == urgent
    queue.add(urgent, urgent=True)
    assert await queue.take() == first
    queue.finish(urgent)
    assert [await queue.take(), await queue.take()] == [urgent, second]
