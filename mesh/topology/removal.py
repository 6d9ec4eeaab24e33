"""Removes the peers that no chain of links leads to. Source: docs/protocol/topology.md, "Merge"."""

from collections.abc import Callable, Iterable, Sequence

from mesh.base.context import Context
from mesh.base.names import PeerName, peer_label
from mesh.base.timers import CoalescedCall
from mesh.topology.peers import PeerEntry, Topology


class PeerRemoval:
    """Removes unreachable peers.

    `on_removed` is called with the last entries of the peers that one check has removed.
    """

    def __init__(self, topology: Topology, on_removed: Callable[[Sequence[PeerEntry]], None], context: Context) -> None:
        self._topology = topology
        self._on_removed = on_removed
        self._scheduler, self._log = context.scheduler, context.log
        # Peers whose entry arrived before the entries that link to them, and until when they are kept.
        self._unlinked: dict[PeerName, float] = {}
        self._check = CoalescedCall(context.scheduler, context.timing.removal_delay, self.remove_unreachable)

    def request(self) -> None:
        """Check soon, because the topology has changed."""
        self._check.request()

    def cancel(self) -> None:
        self._check.cancel()

    def spare(self, names: Iterable[PeerName], seconds: float) -> None:
        """Keep new peers that no link leads to yet."""
        for name in names:
            self._unlinked.setdefault(name, self._scheduler.now() + seconds)

    def on_reached(self, names: Iterable[PeerName]) -> None:
        """Note that routes lead to these peers. They are removed without delay when their links end."""
        for name in self._unlinked.keys() & names if self._unlinked else ():
            del self._unlinked[name]

    def remove_unreachable(self) -> None:
        now = self._scheduler.now()
        self._unlinked = {name: until for name, until in self._unlinked.items() if until > now}
        removed = self._topology.remove_unreachable(self._unlinked)
        for entry in removed:
            self._log.info("Removed unreachable peer %s", peer_label(entry.name, entry.nickname))
        if self._unlinked:
            self._check.request()
        if removed:
            self._on_removed(removed)
