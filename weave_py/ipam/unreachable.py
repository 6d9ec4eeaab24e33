"""Owners that cannot be reached, and for how long: helps to decide whether to remove them."""

from collections.abc import Callable, Iterable

from mesh.base.names import PeerName


class UnreachableOwners:
    """Updated at every tick, with a monotonic time in seconds."""

    def __init__(self) -> None:
        self._since: dict[PeerName, float] = {}
        self._now = 0.0

    def look(self, owners: Iterable[PeerName], is_known: Callable[[PeerName], bool], now: float) -> None:
        """Record which owners are missing now."""
        self._now = now
        self._since = {owner: self._since.get(owner, now) for owner in owners if not is_known(owner)}

    def rows(self) -> list[tuple[PeerName, float]]:
        """The missing owners and their seconds of absence, longest first."""
        return sorted(((peer, self._now - since) for peer, since in self._since.items()), key=lambda row: -row[1])
