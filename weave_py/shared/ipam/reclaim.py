"""Decides when to take over the ranges of hosts that are gone. It is off unless `--ipalloc-reclaim` gives a time.

One peer does it: the lowest name among the reachable owners, and only while these are a majority of all owners. So the
minority side of a partition takes nothing (no split brain), and neither does one of two owners. An absence counts only
while this peer is itself in the majority: a peer that was cut off or suspended cannot judge others.
Source: docs/protocol/ipam.md, "Taking over".
"""

from collections.abc import Sequence, Set

from mesh.base.names import PeerName

# A longer pause between two ticks means that the host was suspended, so absences are counted from zero.
_SUSPEND_S = 15.0


class TakeoverPolicy:
    """The takeover policy, checked at every tick. `after` is in seconds; with None, nothing is taken over."""

    def __init__(self, ourself: PeerName, after: float | None) -> None:
        self._ourself = ourself
        self._after = after
        self._majority_since: float | None = None
        self._checked_at = 0.0

    def select_owners(
        self, owners: Set[PeerName], missing: Sequence[tuple[PeerName, float]], now: float
    ) -> list[tuple[PeerName, float]]:
        """The owners to take over now. `missing`: unreachable owners with their seconds of absence."""
        previous_check, self._checked_at = self._checked_at, now
        present = owners - {peer for peer, _ in missing}
        if self._after is None or 2 * len(present) <= len(owners):
            self._majority_since = None
            return []
        if self._majority_since is None or now - previous_check > _SUSPEND_S:
            self._majority_since = now
        if min(present) != self._ourself or now - self._majority_since <= self._after:
            return []
        return [(peer, seconds) for peer, seconds in missing if seconds > self._after]
