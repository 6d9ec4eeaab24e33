"""The C extension's loops, in one thread and in two."""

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
    """Collect `count` frames; fail after a minute."""
    end = time.monotonic() + 60
    frames = take()
    while len(frames) < count:
        assert time.monotonic() < end
        time.sleep(0.01)
        frames += take()
    return frames


@pytest.mark.parametrize(("few", "threads"), [(10_000, 1), (0, 2)])
def test_loops_forward_in_both_directions_and_end_on_close(
    monkeypatch: pytest.MonkeyPatch, few: int, threads: int
) -> None:
    monkeypatch.setattr(native, "_SINGLE_THREAD_CPUS", few)
    monkeypatch.setattr(
        "tests.sleeve.stacks._create_path", lambda name, loop: native.NativePath(loop, OURSELF, "127.0.0.1", 0)
    )
    stack = Stack("threads")
    try:
        running = list(stack.path._threads)  # type: ignore[attr-defined]
        assert len(running) == threads
        out = [Packet(REMOTE, LOCAL, bytes((number,)) * 100, udp=True).to_bytes() for number in range(50)]
        back = [Packet(LOCAL, REMOTE, bytes((number,)) * 100, udp=True).to_bytes() for number in range(50)]
        for outbound, inbound in zip(out, back, strict=True):
            stack.tap.send(Vnet().to_bytes() + outbound)
            stack.neighbours[2].send(frame_header(PeerName(2), PeerName(1), len(inbound)) + inbound)
        assert gather(lambda: [sent[4] for sent in stack.read_sent()], 50) == out
        assert gather(stack.injected, 50) == back
    finally:
        stack.close()
    assert not any(thread.is_alive() for thread in running)


def test_busy_polling_loop_sleeps_when_traffic_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "tests.sleeve.stacks._create_path", lambda name, loop: native.NativePath(loop, OURSELF, "127.0.0.1", 0)
    )
    stack = Stack("threads")
    try:
        stack.neighbours[2].sock.settimeout(60)
        for number in range(1500):
            stack.tap.send(Vnet().to_bytes() + Packet(REMOTE, LOCAL, number.to_bytes(2), udp=True).to_bytes())
            assert number.to_bytes(2) in stack.neighbours[2].sock.recv(2048)
        thread = stack.path._threads[0].native_id  # type: ignore[attr-defined]
        stat = Path(f"/proc/self/task/{thread}/stat")
        end = time.monotonic() + 60
        while stat.read_text().rpartition(") ")[2][0] != "S":
            assert time.monotonic() < end
    finally:
        stack.close()
