"""The reliable stream over a link that loses, duplicates, reorders and queues its segments."""

from functools import partial
from random import Random

import pytest

from mesh.base.errors import ProtocolError
from mesh.nat.stream import ReliableStream
from mesh.nat.wire import MAX_SEGMENT_BYTES, WINDOW_SEGMENTS, Segment
from tests.mesh.sim import Clock


class Link:
    """Two streams. Each direction passes `rate` segments a second, and drops those that would wait over `queue_s`."""

    def __init__(self, seed: int = 1, *, loss: float = 0.0, jitter: float = 0.0, rate: float = 1e6) -> None:
        self.clock, self._rng = Clock(), Random(seed)
        self.loss, self._jitter, self._rate = loss, jitter, rate
        self.delay, self.queue_s = 0.05, 0.05
        self.received = bytearray(), bytearray()
        self.sent = [0, 0]
        self._busy_until = [0.0, 0.0]
        self.ends = [ReliableStream(self.clock, partial(self._send, end), self.received[end].extend) for end in (0, 1)]

    def _send(self, end: int, segment: Segment) -> None:
        self.sent[end] += bool(segment.payload)
        now = self.clock.now()
        if self._rng.random() < self.loss or self._busy_until[end] > now + self.queue_s:
            return
        self._busy_until[end] = max(now, self._busy_until[end]) + 1 / self._rate
        for _ in range(2 if self._jitter and self._rng.random() < 0.05 else 1):
            at = self._busy_until[end] + self.delay + self._rng.random() * self._jitter
            self.clock.call_at(at, partial(self.ends[1 - end].on_segment, segment))


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("loss", "jitter"), [(0.05, 0.0), (0.0, 0.1), (0.3, 0.3)])
def test_bytes_arrive_once_and_in_order_in_both_directions(seed: int, loss: float, jitter: float) -> None:
    link, rng = Link(seed, loss=loss, jitter=jitter), Random(seed)
    written = bytearray(), bytearray()
    for _ in range(60):
        end, data = rng.randrange(2), rng.randbytes(rng.choice([1, 100, MAX_SEGMENT_BYTES, 20_000]))
        written[1 - end].extend(data)
        link.ends[end].write(data)
        link.clock.run(rng.random() / 4)
    assert link.clock.run(1200, lambda: not any(end.unacknowledged for end in link.ends))
    assert link.received == written
    link.clock.run(20)
    assert not [timer for *_, timer in link.clock._queue if timer.call], "an idle stream has no timer"


def test_transfer_fills_a_narrow_link_without_overrunning_its_queue() -> None:
    link = Link(rate=200)
    link.ends[0].write(bytes(2000 * MAX_SEGMENT_BYTES))
    assert link.clock.run(1.3 * 2000 / 200, lambda: not link.ends[0].unacknowledged)
    assert link.sent[0] < 1.05 * 2000


def test_single_loss_is_repaired_by_one_retransmission_without_a_timeout() -> None:
    link = Link()
    link.loss = 1.0
    link.ends[0].write(b"lost")
    link.clock.run(0.001)
    link.loss = 0.0
    link.ends[0].write(bytes(5 * MAX_SEGMENT_BYTES))
    link.clock.run(0.16)
    assert (len(link.received[1]), link.sent[0]) == (4 + 5 * MAX_SEGMENT_BYTES, 7)


def test_dead_path_gets_single_segments_with_backoff_and_resumes_when_told() -> None:
    link = Link(loss=1.0)
    link.ends[0].write(bytes(50 * MAX_SEGMENT_BYTES))
    link.clock.run(24)
    assert link.sent[0] == 10 + 6
    link.loss = 0.0
    link.ends[0].on_path_restored()
    link.clock.run(1.5)
    assert len(link.received[1]) == 50 * MAX_SEGMENT_BYTES


def test_round_trip_longer_than_the_initial_timeout_is_learned() -> None:
    link = Link()
    link.delay = 1.0
    for _ in range(30):
        link.ends[0].write(b"x")
        link.clock.run(5)
    assert link.sent[0] <= 30 + 3


def test_receiver_keeps_nothing_beyond_its_window() -> None:
    link = Link(loss=1.0)
    for number in reversed(range(3 * WINDOW_SEGMENTS)):
        link.ends[1].on_segment(Segment(0, 0, number, b"x"))
    assert len(link.received[1]) == WINDOW_SEGMENTS


def test_acknowledgement_of_an_unsent_segment_is_refused() -> None:
    with pytest.raises(ProtocolError, match="never sent"):
        Link().ends[0].on_segment(Segment(1, 0, 0, b""))
