"""A reliable byte stream over datagrams, which stands in for TCP on a punched link.

Theory of operation. Bytes are cut into numbered segments. Every segment also acknowledges what its sender has received,
cumulatively and selectively. A segment is lost when one that was sent three transmissions later is acknowledged
(RFC 9002, section 6.1.1), or when the retransmission timer expires (RFC 6298). Congestion control is NewReno
(RFC 5681), counted in segments. The receiver delivers at once, so its window is constant and bounds its memory; the
connection above bounds what waits to be sent. Source: docs/protocol/nat.md, "Stream".
"""

from collections.abc import Callable
from dataclasses import dataclass

from mesh.base.errors import ProtocolError
from mesh.base.timers import CoalescedCall, Scheduler
from mesh.nat import timing
from mesh.nat.wire import MAX_SEGMENT_BYTES, WINDOW_SEGMENTS, Segment

_MAX_RTO_S = 8.0
# The initial window of RFC 6928.
_INITIAL_WINDOW = 10
_MIN_THRESHOLD = 2
_REORDERING_THRESHOLD = 3
# A burst is acknowledged in parts, so that one lost acknowledgement does not cost a timeout.
_SEGMENTS_PER_ACK = 8


@dataclass(slots=True)
class _Unacknowledged:
    """A segment that was sent."""

    payload: bytes
    transmission: int = 0  # numbers its last sending, in one sequence for all segments
    sent_at: float = 0.0
    retransmitted: bool = False
    lost: bool = False


class _RetransmissionTimeout:
    """The estimator of RFC 6298."""

    def __init__(self) -> None:
        self.seconds = self._estimate = timing.INITIAL_RTO_S
        self._smoothed: float | None = None
        self._variation = 0.0

    def add_sample(self, round_trip: float) -> None:
        if self._smoothed is None:
            self._smoothed, self._variation = round_trip, round_trip / 2
        else:
            self._variation += (abs(self._smoothed - round_trip) - self._variation) / 4
            self._smoothed += (round_trip - self._smoothed) / 8
        self._estimate = min(self._smoothed + max(4 * self._variation, timing.MIN_RTO_S), _MAX_RTO_S)
        self.reset_backoff()

    def back_off(self) -> None:
        self.seconds = min(2 * self.seconds, _MAX_RTO_S)

    def reset_backoff(self) -> None:
        self.seconds = self._estimate

    @property
    def is_measured(self) -> bool:
        return self._smoothed is not None


class ReliableStream:
    """One end of a stream. `transmit` sends a segment; `deliver` gets the peer's bytes in order."""

    def __init__(
        self, scheduler: Scheduler, transmit: Callable[[Segment], None], deliver: Callable[[bytes], None]
    ) -> None:
        self._scheduler = scheduler
        self._transmit = transmit
        self._deliver = deliver
        self._closed = False
        # Writes and acknowledgements of one iteration of the event loop share their segments.
        self._flush = CoalescedCall(scheduler, 0.0, self.flush)
        self._queue = bytearray()
        self._unacknowledged: dict[int, _Unacknowledged] = {}
        self._next_number = 0
        self._transmissions = 0
        self._latest_acknowledged = 0
        self._window: float = _INITIAL_WINDOW
        self._slow_start_threshold: float = WINDOW_SEGMENTS
        # Transmissions up to this one belong to the last congestion event, and do not change the window again.
        self._recovery_until = 0
        self._timeout = _RetransmissionTimeout()
        self._retransmission = CoalescedCall(scheduler, 0.0, self._on_timeout)
        self._expected = 0
        self._out_of_order: dict[int, bytes] = {}
        self._acks_owed = 0

    @property
    def unsent(self) -> int:
        """Bytes that wait for room in the window."""
        return len(self._queue)

    @property
    def unacknowledged(self) -> int:
        """Bytes that the peer has not acknowledged, including the unsent ones."""
        return len(self._queue) + sum(len(segment.payload) for segment in self._unacknowledged.values())

    def write(self, data: bytes) -> None:
        if not self._closed:
            self._queue += data
            self._flush.request()

    def close(self) -> None:
        """Stop, and discard all that is not acknowledged."""
        self._closed = True
        self._flush.cancel()
        self._retransmission.cancel()
        self._queue.clear()
        self._unacknowledged.clear()
        self._out_of_order.clear()

    def on_segment(self, segment: Segment) -> None:
        """Handle a segment of the peer. Raises ProtocolError."""
        if self._closed:
            return
        if segment.acknowledged > self._next_number:
            raise ProtocolError(f"the peer acknowledges segment {segment.acknowledged - 1}, which was never sent")
        self._on_acknowledgement(segment.acknowledged, segment.selective)
        if segment.payload:
            self._on_payload(segment.number, segment.payload)
        if self._acks_owed >= _SEGMENTS_PER_ACK or self._queue:
            self.flush()
        elif not self._closed and (self._acks_owed or self._unacknowledged):
            self._flush.request()

    def on_path_restored(self) -> None:
        """Retransmit now, since the timer has backed off during an outage."""
        self._timeout.reset_backoff()
        if self._unacknowledged:
            self._restart_slow_start()

    # --- receiving ---

    def _on_payload(self, number: int, payload: bytes) -> None:
        self._acks_owed += 1
        if self._expected <= number < self._expected + WINDOW_SEGMENTS:
            self._out_of_order[number] = payload
        parts = []
        while self._expected in self._out_of_order:
            parts.append(self._out_of_order.pop(self._expected))
            self._expected += 1
        if parts:
            self._deliver(b"".join(parts))

    # --- sending ---

    def flush(self) -> None:
        """Send lost segments and then new ones, as far as the windows allow, and the acknowledgement that is owed."""
        if self._closed:
            return
        segments = self._unacknowledged
        lost = [number for number, segment in segments.items() if segment.lost]
        room = max(0, int(self._window) - (len(segments) - len(lost)))
        for number in lost[:room]:
            segments[number].lost, segments[number].retransmitted = False, True
            self._send_segment(number)
        receiver_room = next(iter(segments), self._next_number) + WINDOW_SEGMENTS - self._next_number
        for _ in range(min(room - len(lost), receiver_room)):
            if not self._queue:
                break
            segments[self._next_number] = _Unacknowledged(bytes(self._queue[:MAX_SEGMENT_BYTES]))
            del self._queue[:MAX_SEGMENT_BYTES]
            self._next_number += 1
            self._send_segment(self._next_number - 1)
        if self._acks_owed:
            self._send_with_acknowledgement(0, b"")
        if segments:
            self._retransmission.request(self._timeout.seconds)

    def _send_segment(self, number: int) -> None:
        segment = self._unacknowledged[number]
        self._transmissions += 1
        segment.transmission, segment.sent_at = self._transmissions, self._scheduler.now()
        self._send_with_acknowledgement(number, segment.payload)

    def _send_with_acknowledgement(self, number: int, payload: bytes) -> None:
        self._acks_owed = 0
        selective = sum(1 << (received - self._expected) for received in self._out_of_order)
        self._transmit(Segment(self._expected, selective, number, payload))

    def _on_acknowledgement(self, acknowledged: int, selective: int) -> None:
        segments = self._unacknowledged
        numbers = [number for number in segments if number < acknowledged or selective >> (number - acknowledged) & 1]
        if not numbers:
            return
        # A window that is not used must not grow (RFC 7661).
        may_grow = 2 * len(segments) >= self._window
        arrived = sorted(map(segments.pop, numbers), key=lambda segment: segment.transmission)
        latest = arrived[-1]
        if not latest.retransmitted:
            self._timeout.add_sample(self._scheduler.now() - latest.sent_at)
        elif self._timeout.is_measured:
            self._timeout.reset_backoff()
        self._latest_acknowledged = max(self._latest_acknowledged, latest.transmission)
        self._detect_losses()
        for segment in arrived:
            if may_grow and segment.transmission > self._recovery_until:
                growth = 1 if self._window < self._slow_start_threshold else 1 / self._window
                self._window = min(self._window + growth, WINDOW_SEGMENTS)
        self._retransmission.cancel()

    def _detect_losses(self) -> None:
        for segment in self._unacknowledged.values():
            if not segment.lost and segment.transmission + _REORDERING_THRESHOLD <= self._latest_acknowledged:
                segment.lost = True
                if segment.transmission > self._recovery_until:
                    self._halve_threshold()
                    self._window = self._slow_start_threshold

    def _halve_threshold(self) -> None:
        self._slow_start_threshold = max(self._window / 2, _MIN_THRESHOLD)
        self._recovery_until = self._transmissions

    def _on_timeout(self) -> None:
        self._timeout.back_off()
        self._restart_slow_start()

    def _restart_slow_start(self) -> None:
        self._halve_threshold()
        self._window = 1
        for segment in self._unacknowledged.values():
            segment.lost = True
        self._retransmission.cancel()
        self.flush()
