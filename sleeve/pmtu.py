"""Path MTU discovery of one sleeve link, by probes that the peer acknowledges (DPLPMTUD, RFC 8899). Sans-IO.

A check confirms the size in use and then probes the next larger one. A lost confirmation means a black hole, an
acknowledged larger probe means that the path has grown; both start a binary search. The size in use stays until the
search has found a better one, since containers cache what ICMP errors report.

Acknowledgements come over the TCP connection, so they are in order but may be late by minutes. Time therefore never
declares a probe lost. A round of probes is followed by a small *marker* probe, whose size identifies the round, and the
round is lost only if the marker alone is acknowledged. A stopped peer, a stalled connection and an outage acknowledge
neither, and change nothing.

Units: `mtu` and probe sizes are bytes of inner IP packet, the kernel reports bytes of underlay IP packet, `max_payload`
is bytes of UDP payload. Source: docs/protocol/sleeve.md, "Path MTU".
"""

from enum import Enum, auto

from mesh.base.timers import Backoff

# The wait for any acknowledgement before the next round of path MTU probes.
_PROBE_RETRY = Backoff(0.1, 1.0)
# The pause after a lost round of probes, so that a short burst of congestion does not take all rounds.
_LOST_ROUND_PAUSE_S = 0.02
UNKNOWN_MTU = 65535
UNKNOWN_PAYLOAD = 65507
# What an encrypted link carries over a path of 576 bytes, the size that RFC 791 has every host accept.
MIN_MTU = 474
# A probe of the next size would be taken for the fragmentation test.
_MAX_MTU = 59986
# A size fails after 24 lost probes. Random loss of 60 % causes that once in 200,000 confirmations.
_MAX_ROUNDS, _PROBES_PER_ROUND = 6, 4
_MARKER_SIZES = range(64, 320)
_MARKERS_PER_ROUND = 2


class ProbePhase(Enum):
    """What the current probe is for."""

    CONFIRMING = auto()
    RAISING = auto()
    SEARCHING = auto()
    COMPLETE = auto()


class PathMtu:
    """One link's path MTU.

    `overhead` is the size of an underlay IP packet minus that of the inner one, and `headers` that of IP and UDP. The
    owner calls `take_probes` at the time `probe_at`.
    """

    def __init__(self, overhead: int, headers: int) -> None:
        self._overhead = overhead
        self._headers = headers
        self.mtu = UNKNOWN_MTU
        self.max_payload = UNKNOWN_PAYLOAD
        self.verified = False  # the peer has acknowledged a probe of `mtu`
        self.probe_at: float | None = None
        self._phase = ProbePhase.COMPLETE
        # The limit of our interface (MAX_PLPMTU), and the kernel's path MTU, which may be outdated.
        self._max_mtu = self._kernel_mtu = UNKNOWN_MTU
        # The bounds of a search: the largest size that was acknowledged, and the smallest that failed.
        self._good = self._bad = 0
        self._size = 0
        self._lost_rounds = 0
        self._unanswered_rounds = 0
        self._first_probe = False
        self._rounds = 0
        # The markers of the rounds for `_size` that have no result yet.
        self._markers: set[int] = set()

    @property
    def probing(self) -> bool:
        return self._phase is not ProbePhase.COMPLETE

    @property
    def reduced(self) -> bool:
        """Whether the path carries less than our interface does."""
        return self.mtu < self._max_mtu < UNKNOWN_MTU

    def set_kernel_mtus(self, interface_mtu: int, path_mtu: int, now: float) -> None:
        """Apply the kernel's current values. A size that the interface does not carry is given up at once."""
        self._max_mtu = min(max(interface_mtu - self._overhead, _MARKER_SIZES.stop), _MAX_MTU)
        self._kernel_mtu = path_mtu - self._overhead
        if self._max_mtu < self.mtu or (self.probing and self._max_mtu < self._size):
            self._set_mtu(min(self.mtu, self._max_mtu), verified=False)
            self._start_probe(ProbePhase.CONFIRMING, self.mtu, now)

    def check(self, now: float) -> None:
        """Confirm the size in use and try a larger one, unless probes are under way."""
        if not self.probing and self.mtu != UNKNOWN_MTU:
            self._start_probe(ProbePhase.CONFIRMING, self.mtu, now)

    def take_probes(self, now: float, min_wait_s: float = 0.0) -> list[int]:
        """Return the sizes of the probes to send now, in order. They are not repeated within `min_wait_s`."""
        self._unanswered_rounds += 1
        self.probe_at = now + max(_PROBE_RETRY.delay(self._unanswered_rounds), min_wait_s)
        if self._first_probe:
            # Nearly all confirmations succeed, and cost one probe.
            self._first_probe = False
            return [self._size]
        self._rounds += 1
        marker = _MARKER_SIZES[self._rounds % len(_MARKER_SIZES)]
        self._markers.add(marker)
        return [self._size] * _PROBES_PER_ROUND + [marker] * _MARKERS_PER_ROUND

    def on_acknowledged(self, size: int, now: float) -> None:
        """Note that the peer has received a probe of this size."""
        if not self.probing:
            return
        if size == self._size:
            self._on_probe_passed(now)
        elif size in self._markers:
            self._markers.remove(size)
            self._on_round_lost(now)

    def stop(self) -> None:
        """Send no more probes until the next check."""
        self._phase, self.probe_at = ProbePhase.COMPLETE, None

    def _on_probe_passed(self, now: float) -> None:
        if self._size >= self.mtu:
            self._set_mtu(self._size, verified=True)
        if self._phase is ProbePhase.CONFIRMING:
            self._probe_larger_size(now)
        elif self._phase is ProbePhase.RAISING and self.reduced:
            # A path that has healed usually carries all that the interface does.
            self._good, self._bad = self._size, self._max_mtu + 1
            self._start_probe(ProbePhase.SEARCHING, self._max_mtu, now)
        elif self._phase is ProbePhase.RAISING:
            self.stop()
        else:
            self._good = self._size
            self._continue_search(now)

    def _on_round_lost(self, now: float) -> None:
        self._lost_rounds += 1
        if self._phase is ProbePhase.RAISING:
            # Random loss only postpones the raise to the next check.
            self.stop()
        elif self._lost_rounds < _MAX_ROUNDS:
            self._unanswered_rounds = 0
            self.probe_at = now + _LOST_ROUND_PAUSE_S
        else:
            if self._phase is ProbePhase.CONFIRMING:
                self._good, self.verified = MIN_MTU - 1, False
            self._bad = self._size
            self._continue_search(now)

    def _continue_search(self, now: float) -> None:
        if self._good + 1 < self._bad:
            # If a router on the path has sent an ICMP error, the kernel's value and the next size end the search.
            hints = (size for size in (self._kernel_mtu, self._kernel_mtu + 1) if self._good < size < self._bad)
            self._start_probe(ProbePhase.SEARCHING, next(hints, (self._good + self._bad) // 2), now)
        elif self._good >= MIN_MTU:
            self._set_mtu(self._good, verified=True)
            # The path may have changed again during the search.
            self._probe_larger_size(now)
        else:
            self._set_mtu(self._bad, verified=False)
            self.stop()

    def _probe_larger_size(self, now: float) -> None:
        if self.reduced:
            self._start_probe(ProbePhase.RAISING, self.mtu + 1, now)
        else:
            self.stop()

    def _start_probe(self, phase: ProbePhase, size: int, now: float) -> None:
        self._phase, self._size, self.probe_at = phase, size, now
        self._first_probe = phase is ProbePhase.CONFIRMING
        self._lost_rounds = self._unanswered_rounds = 0
        self._markers.clear()

    def _set_mtu(self, mtu: int, *, verified: bool) -> None:
        self.mtu, self.verified = mtu, verified
        self.max_payload = mtu + self._overhead - self._headers
