"""Memory that a router has freed goes back to the kernel."""

import subprocess
import sys

# In a process of its own, whose heap has no other history.
_PROGRAM = """
import os, time
from weave_py.router.heap import Heap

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


def test_holes_between_kept_objects_are_returned():
    assert int(subprocess.check_output([sys.executable, "-c", _PROGRAM])) > 15_000_000
