"""Tracks how long owners in the ring have been unreachable, which helps to decide whether to remove them."""

from collections.abc import Callable, Iterable

from mesh.base.names import PeerName


class UnreachableOwners:
    """The unreachable owners. It is updated at every tick, with a monotonic time in seconds."""

    def __init__(self) -> None:
        self._since: dict[PeerName, float] = {}
        self._now = 0.0

    def update(self, owners: Iterable[PeerName], is_known: Callable[[PeerName], bool], now: float) -> None:
        self._now = now
        self._since = {owner: self._since.get(owner, now) for owner in owners if not is_known(owner)}

    def list_absences(self) -> list[tuple[PeerName, float]]:
        """The unreachable owners with their seconds of absence, the longest first."""
        return sorted(((peer, self._now - since) for peer, since in self._since.items()), key=lambda row: -row[1])
