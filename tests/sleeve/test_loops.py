"""The core's loops in one thread and in two."""

import time
from collections.abc import Callable
from pathlib import Path

import pytest

from mesh.base.names import PeerName
from sleeve.datagram import frame_header
from tests.sleeve.nodes import NO_CORE
from tests.sleeve.offload import Packet, Vnet
from tests.sleeve.stacks import LOCAL, OURSELF, REMOTE, Stack

native = pytest.importorskip("sleeve.native", reason=NO_CORE)


def gather(take: Callable[[], list[bytes]], count: int) -> list[bytes]:
    """So many frames; a minute without them is a failure."""
    end = time.monotonic() + 60
    frames = take()
    while len(frames) < count:
        assert time.monotonic() < end
        time.sleep(0.01)
        frames += take()
    return frames


@pytest.mark.parametrize(("few", "threads"), [(10_000, 1), (0, 2)])
def test_both_ways_until_it_is_closed(monkeypatch: pytest.MonkeyPatch, few: int, threads: int) -> None:
    monkeypatch.setattr(native, "_FEW_CORES", few)
    monkeypatch.setattr(
        "tests.sleeve.stacks._path", lambda name, loop: native.NativePath(loop, OURSELF, "127.0.0.1", 0)
    )
    stack = Stack("threads")
    try:
        running = list(stack.path._threads)  # type: ignore[attr-defined]
        assert len(running) == threads
        out = [Packet(REMOTE, LOCAL, bytes((number,)) * 100, udp=True).octets() for number in range(50)]
        back = [Packet(LOCAL, REMOTE, bytes((number,)) * 100, udp=True).octets() for number in range(50)]
        for one, other in zip(out, back, strict=True):
            stack.tap.send(Vnet().octets() + one)
            stack.ears[2].send(frame_header(PeerName(2), PeerName(1), len(other)) + other)
        assert gather(lambda: [sent[4] for sent in stack.heard()], 50) == out
        assert gather(stack.injected, 50) == back
    finally:
        stack.close()
    assert not any(thread.is_alive() for thread in running)


def test_a_loop_that_looked_for_single_frames_sleeps_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "tests.sleeve.stacks._path", lambda name, loop: native.NativePath(loop, OURSELF, "127.0.0.1", 0)
    )
    stack = Stack("threads")
    try:
        stack.ears[2].sock.settimeout(60)
        for number in range(1500):
            stack.tap.send(Vnet().octets() + Packet(REMOTE, LOCAL, number.to_bytes(2), udp=True).octets())
            assert number.to_bytes(2) in stack.ears[2].sock.recv(2048)
        thread = stack.path._threads[0].native_id  # type: ignore[attr-defined]
        stat = Path(f"/proc/self/task/{thread}/stat")
        end = time.monotonic() + 60
        while stat.read_text().rpartition(") ")[2][0] != "S":
            assert time.monotonic() < end
    finally:
        stack.close()
