"""The order and number of a background job's runs."""

import asyncio
import threading

import pytest

from linux.background import BackgroundJob, OrderedWriter


async def test_requests_during_a_hanging_run_share_one_later_run() -> None:
    runs, hang_ended = [], asyncio.Event()

    async def step() -> None:
        runs.append("begins")
        await hang_ended.wait()
        runs.append("ends")

    job = BackgroundJob(step)
    for _ in range(3):
        await job.run(timeout=0.001)
    assert runs == ["begins"]
    hang_ended.set()
    await job.run()
    assert runs == ["begins", "ends", "begins", "ends"]


def test_writes_behind_a_hanging_one_return_and_keep_their_order() -> None:
    writer, hang_ended, written = OrderedWriter("test"), threading.Event(), []
    futures = [writer.write(hang_ended.wait), *(writer.write(lambda n=n: written.append(n)) for n in range(3))]
    assert not (written or writer.is_idle)
    hang_ended.set()
    futures[-1].result()
    assert written == [0, 1, 2] and writer.is_idle


async def test_error_reaches_the_caller_and_spares_the_next_run() -> None:
    errors = [OSError("no space")]

    async def step() -> None:
        if errors:
            raise errors.pop()

    job = BackgroundJob(step)
    with pytest.raises(OSError, match="no space"):
        await job.run()
    await job.run()
