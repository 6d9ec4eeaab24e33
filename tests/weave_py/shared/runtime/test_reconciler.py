"""When the reconcile loop runs its step, and what becomes of the step's errors."""

import asyncio
import logging

import pytest

from weave_py.shared.runtime.problems import list_problems
from weave_py.shared.runtime.reconciler import Reconciler

LOG = logging.getLogger("test")


async def test_failing_step_is_a_problem_until_it_succeeds_and_a_bug_ends_the_loop():
    counts = []

    async def step():
        counts.append(len(list_problems()))
        if len(counts) <= 3:
            raise OSError("full")
        if len(counts) == 5:
            raise KeyError
        reconciler.wake()

    reconciler = Reconciler("test", step, LOG, retry=0)
    with pytest.raises(KeyError):
        await asyncio.wait_for(reconciler.run(), 60)
    assert counts == [0, 0, 0, 1, 0]


async def test_requests_lead_to_one_run_at_the_earliest_time():
    runs = asyncio.Queue()
    reconciler = Reconciler("test", lambda: runs.put(None), LOG, settle=3600)
    task = asyncio.create_task(reconciler.run(at_once=False))
    reconciler.wake()
    await asyncio.sleep(0.02)
    assert runs.empty()
    for delay in (0, 0, 3600):
        reconciler.wake(delay)
    await asyncio.wait_for(runs.get(), 60)
    await asyncio.sleep(0.02)
    assert runs.empty()
    task.cancel()
