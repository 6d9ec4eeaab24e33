"""Numbers the probes of one link, and estimates its round-trip time and loss from their replies."""

from collections.abc import Container
from dataclasses import dataclass
from itertools import groupby
from math import comb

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
# This many unanswered probes in a row on one data path, over at least this many seconds, are an outage.
_OUTAGE_PROBES, _OUTAGE_S = 3, 0.5
# A lossy link counts as repaired after a series of replies that its loss makes as unlikely as this.
_FALSE_REPAIR = 0.0005


@dataclass(slots=True, eq=False, repr=False)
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

    def estimate_loss(self, now: float, latest: int) -> float | None:
        """Return the share of the latest samples that were lost in either direction, or None if there are too few."""
        return _compute_loss(self._list_results(now, excluded=())[-latest:])

    def estimate_current_loss(self, now: float) -> float | None:
        """Return the loss that is reported to users: without outages, and without what preceded a repair."""
        if len(self._probes) < _MIN_SAMPLES:
            return None
        results = _drop_before_repair(self._list_results(now, excluded=self._find_outages()))
        loss = _compute_loss(results)
        # While smaller frames arrive, no retries follow a lost sample, so a short outage is only a series of those.
        series = sum(not answered for answered, _ in groupby(results))
        return 0.0 if loss and series < _MIN_LOSSES else loss

    def _list_results(self, now: float, excluded: Container[int]) -> list[bool]:
        """Return whether each sample was answered, the oldest first. `excluded` has serial numbers."""
        sent_by = now - _LOST_AFTER_S - (self.round_trip or 0.0)
        samples = (probe for serial, probe in self._probes.items() if probe.is_sample and serial not in excluded)
        return [probe.answered for probe in samples if now - _MAX_AGE_S <= probe.sent_at <= sent_by]

    def _find_outages(self) -> set[int]:
        """Return the serial numbers of the probes that were lost in outages."""
        probes, found = self._probes, set[int]()
        for prober in {probe.prober for probe in probes.values()}:
            serials = (serial for serial, probe in probes.items() if probe.prober is prober)
            for answered, group in groupby(serials, key=lambda serial: probes[serial].answered):
                series = list(group)
                seconds = probes[series[-1]].sent_at - probes[series[0]].sent_at
                if not answered and len(series) >= _OUTAGE_PROBES and seconds >= _OUTAGE_S:
                    found.update(series)
        return found


def _compute_loss(results: list[bool]) -> float | None:
    if len(results) < _MIN_SAMPLES:
        return None
    lost = results.count(False)
    return lost / len(results) if lost >= _MIN_LOSSES else 0.0


def _drop_before_repair(results: list[bool]) -> list[bool]:
    """Return the results from the last series of replies that is too long for the loss before it."""
    start = position = 0
    for answered, group in groupby(results):
        length, before = len(list(group)), position - start
        if answered and length >= _MIN_SAMPLES:
            # The chance that all losses precede the series, if they are spread at random.
            lost = results[start:position].count(False)
            if comb(before, lost) / comb(before + length, lost) < _FALSE_REPAIR:
                start = position
        position += length
    return results[start:]
