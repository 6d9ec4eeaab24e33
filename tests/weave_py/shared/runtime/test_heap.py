"""Memory that a router has freed goes back to the kernel."""

import asyncio
import gc
import subprocess
import sys
import weakref
from types import SimpleNamespace

import pytest

from weave_py.shared.runtime import heap

# In a process of its own, whose heap has no other history.
_PROGRAM = """
import os, time
from weave_py.shared.runtime.heap import Heap

def resident():
    with open("/proc/self/statm") as statm:
        return int(statm.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")

messages = [b"x" * (50_000 + number) for number in range(400)]
while time.process_time() < 0.1:
    pass
before = resident()
messages = messages[::-20]
Heap().trim()
print(before - resident())
"""


@pytest.fixture(autouse=True)
def _short_delay(monkeypatch):
    monkeypatch.setattr(heap, "_COLLECTION_DELAY_S", 0)


def test_trim_returns_holes_between_live_objects():
    assert int(subprocess.check_output([sys.executable, "-c", _PROGRAM])) > 15_000_000


async def test_old_reference_cycle_is_collected_only_after_the_heap_has_grown(monkeypatch):
    class Connection:
        pass

    blocks = 200_000
    monkeypatch.setattr(heap, "sys", SimpleNamespace(getallocatedblocks=lambda: blocks))
    component, connection = heap.Heap(), Connection()
    connection.owner, reference = connection, weakref.ref(connection)
    gc.collect()  # This moves it to the oldest generation.
    del connection
    await component.collect_garbage()
    assert reference() is not None
    blocks = 210_000
    was_alive_for_other_timers = []
    asyncio.get_running_loop().call_soon(lambda: was_alive_for_other_timers.append(reference() is not None))
    await component.collect_garbage()
    assert (was_alive_for_other_timers, reference()) == ([True], None)


async def test_heap_is_trimmed_frequently_after_a_busy_minute(monkeypatch):
    waits = []

    def until_aligned_tick(interval, now):
        waits.append(interval)
        if len(waits) == 15:
            raise asyncio.CancelledError
        return 0

    monkeypatch.setattr(heap, "until_aligned_tick", until_aligned_tick)
    # Only the second minute takes processor time.
    monkeypatch.setattr(heap, "time", SimpleNamespace(time=int, process_time=lambda: float(len(waits) >= 2)))
    with pytest.raises(asyncio.CancelledError):
        await heap.Heap().run()
    assert waits == [60, 60, *[5] * 12, 60]
