"""Decides when to take over the addresses of hosts that are gone; off unless `--ipalloc-reclaim` gives a time.

One peer does it: the lowest name among the reachable owners, and only while these are more than half of all owners. So
the smaller side of a partition takes nothing, and neither does one of two owners. Only time counts in which this peer
was itself part of the majority: a peer that was cut off, or slept, cannot judge the absence of others.
Source: docs/protocol/ipam.md, "Taking over".
"""

from collections.abc import Sequence, Set

from mesh.base.names import PeerName

# After a longer pause between two ticks (the host slept) absences are counted from zero.
_MAX_PAUSE_S = 15.0


class Reclaim:
    """Checked at every tick; `after` is in seconds, None: never take over."""

    def __init__(self, ourself: PeerName, after: float | None) -> None:
        self._ourself = ourself
        self._after = after
        self._watching: float | None = None
        self._looked = 0.0

    def due(
        self, owners: Set[PeerName], missing: Sequence[tuple[PeerName, float]], now: float
    ) -> list[tuple[PeerName, float]]:
        """The owners to take over now. `missing`: unreachable owners with their seconds of absence."""
        looked, self._looked = self._looked, now
        present = owners - {peer for peer, _ in missing}
        if self._after is None or 2 * len(present) <= len(owners):
            self._watching = None
            return []
        if self._watching is None or now - looked > _MAX_PAUSE_S:
            self._watching = now
        if min(present) != self._ourself or now - self._watching <= self._after:
            return []
        return [(peer, seconds) for peer, seconds in missing if seconds > self._after]
