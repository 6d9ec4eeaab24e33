"""The rings of upcalls keep their records intact, and only unread records occupy memory."""

import ctypes
import mmap
from collections import deque
from contextlib import closing
from random import Random

import pytest

from mesh.base.names import PeerName
from sleeve.datagram import frame_header
from tests.sleeve.nodes import NO_CORE
from tests.sleeve.stacks import LOCAL, OURSELF, REMOTE, Stack

extension = pytest.importorskip("sleeve._sleeve", reason=NO_CORE)
ffi, lib = extension.ffi, extension.lib
RING_BYTES = 4 << 20


def cause_upcall(stack, rng):
    """Receive a frame of an unknown peer. Return it, or None if the ring was full."""
    frame, before = LOCAL + REMOTE + rng.randbytes(rng.randrange(50, 30_000)), stack.path.counts["core-to-python"]
    stack.neighbours[3].send(frame_header(PeerName(9), OURSELF, len(frame)) + frame)
    while lib.core_step_rx(stack.path.core) <= 0:
        pass
    return frame if stack.path.counts["core-to-python"] > before else None


def read_upcall(stack):
    """Return the address and the frame of the oldest record."""
    record = lib.ring_next(stack.path.core, lib.FRAMES_RX)
    frame = bytes(ffi.buffer(lib.ring_frame(record), record.length))
    lib.ring_done(stack.path.core, lib.FRAMES_RX)
    return int(ffi.cast("uintptr_t", record)), frame


def test_full_ring_keeps_its_records_while_it_wraps_around():
    rng, waiting = Random(1), deque()
    with closing(Stack("native")) as stack:
        for _ in range(2000):
            if frame := cause_upcall(stack, rng):
                waiting.append(frame)
            else:
                assert read_upcall(stack)[1] == waiting.popleft()
    assert 0.9 * RING_BYTES < sum(map(len, waiting)) < RING_BYTES


def test_pages_of_read_records_are_not_resident():
    rng, pages, residency = Random(1), [], ctypes.c_ubyte()
    with closing(Stack("native")) as stack:
        for _ in range(200):
            cause_upcall(stack, rng)
            pages.append(read_upcall(stack)[0] & -mmap.PAGESIZE)
        for page in pages[:180]:
            assert ctypes.CDLL(None).mincore(ctypes.c_void_p(page), ctypes.c_size_t(1), ctypes.byref(residency)) == 0
            assert not residency.value & 1
