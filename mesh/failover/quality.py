"""Numbers the probes of one link, and estimates its round-trip time and loss from their replies."""

from dataclasses import dataclass

from mesh.base.probing import MAX_SERIAL, Prober

_KEPT_PROBES = 160
_MIN_SAMPLES = 10
# Fewer lost probes are no sign of a lossy link: each outage costs one.
_MIN_LOSSES = 3
# An unanswered probe counts as lost after this many seconds, beyond the round-trip time.
_LOST_AFTER_S = 2.0
# A link that has become idle keeps its estimate of the loss for this many seconds.
_MAX_AGE_S = 120.0
# The weight of a new sample in the smoothed round-trip time. Samples are rarer than TCP's, so it exceeds RFC 6298's.
_GAIN = 0.25


@dataclass(slots=True)
class SentProbe:
    prober: Prober
    sent_at: float
    # Retries follow a loss, and would count one outage many times.
    is_sample: bool
    answered: bool = False


class ProbeHistory:
    """The latest probes. `round_trip` is in seconds, and None before the first reply."""

    def __init__(self) -> None:
        self._probes: dict[int, SentProbe] = {}
        self._serial = 0
        self.round_trip: float | None = None

    def add(self, prober: Prober, now: float, *, is_sample: bool) -> int:
        """Record a probe, and return its serial number."""
        self._serial = self._serial % MAX_SERIAL + 1
        self._probes[self._serial] = SentProbe(prober, now, is_sample)
        if len(self._probes) > _KEPT_PROBES:
            del self._probes[next(iter(self._probes))]
        return self._serial

    def record_reply(self, serial: int, now: float) -> SentProbe | None:
        """Return the probe with this number, or None if it is unknown or was answered before."""
        probe = self._probes.get(serial)
        if probe is None or probe.answered:
            return None
        probe.answered, sample = True, now - probe.sent_at
        # The delays of a busy router or a full queue must not outlast their cause, or a failure would be noticed late.
        if self.round_trip is None or sample < self.round_trip / 2:
            self.round_trip = sample
        else:
            self.round_trip += _GAIN * (sample - self.round_trip)
        return probe

    def estimate_loss(self, now: float, latest: int = _KEPT_PROBES) -> float | None:
        """Return the share of the latest samples that were lost in either direction, or None if there are too few."""
        sent_by = now - _LOST_AFTER_S - (self.round_trip or 0.0)
        samples = (probe for probe in self._probes.values() if probe.is_sample)
        results = [probe.answered for probe in samples if now - _MAX_AGE_S <= probe.sent_at <= sent_by][-latest:]
        if len(results) < _MIN_SAMPLES:
            return None
        lost = results.count(False)
        return lost / len(results) if lost >= _MIN_LOSSES else 0.0
