"""Finds the peers that have fallen silent as a whole, such as a laptop that has gone to sleep. Sans-IO.

The topology keeps such a peer until its connections time out. Its neighbours know much earlier that nothing is answered
on their links to it, and each publishes that as a field. A host to which all peers fall silent together is *cut off*:
its own uplink is the likely cause.
"""

from collections import deque
from collections.abc import Callable, Collection
from math import inf

from mesh.base.names import PeerName, format_peer_name
from mesh.overlay.peer_paths import find_peer_path, list_stalled_neighbours
from mesh.router import Router
from mesh.topology.peers import Topology
from weave_py.router.monitor.wire import Fields

# Links that fail together are all found stalled within this time.
_STALL_SPREAD_S = 10.0
# A link that loses only UDP looks stalled until an echo has returned over TCP, and its ends have published that.
_CONFIRM_S = 4.0


def format_stalled_key(peer: PeerName) -> str:
    """The key of the field by which a node reports that its link to a peer answers neither UDP nor TCP."""
    return f"stalled:{format_peer_name(peer)}"


def _find_unreached(
    topology: Topology, peers: set[PeerName], start: set[PeerName], read_fields: Callable[[PeerName], Fields]
) -> set[PeerName]:
    """Those of the peers to which no path leads from `start`, over links among them that are not stalled.

    The search ends once all peers are reached, so in a healthy full mesh it decodes no other node's state.
    """
    unreached, queue = peers - start, deque(start)
    while queue and unreached:
        entry = topology.get(queue.popleft())
        if entry is not None and (linked := unreached.intersection(entry.links)):
            fields = read_fields(entry.name)
            reached = [peer for peer in linked if format_stalled_key(peer) not in fields]
            unreached.difference_update(reached)
            queue.extend(reached)
    return unreached


def _find_silent(router: Router, read_fields: Callable[[PeerName], Fields]) -> set[PeerName]:
    """The unreached peers to which a link has stalled, and the peers behind them.

    A router that has stopped is unreached too until it leaves the topology, but its links were closed.
    """
    topology, names = router.topology, set(router.topology.names())
    # A link that has lost only UDP may be withdrawn from the topology, but its peer answers.
    answering = router.neighbours.keys() - list_stalled_neighbours(router)
    unreached = _find_unreached(topology, names - {router.ourself}, answering, read_fields)
    silent = {name for name in unreached if name in router.neighbours or name in router.states.silent}
    reached, distant = names - unreached, set()
    for entry in filter(None, map(topology.get, unreached - silent)):
        if not (witnesses := reached.intersection(entry.links)):
            distant.add(entry.name)
        elif any(format_stalled_key(entry.name) in read_fields(witness) for witness in witnesses):
            silent.add(entry.name)
    return silent | (distant - _find_unreached(topology, distant, silent, lambda name: {}))


class SilentPeers:
    """The silent peers as one router sees them. `read_fields` returns what another node has published."""

    def __init__(self, router: Router, read_fields: Callable[[PeerName], Fields]) -> None:
        self._router = router
        self._read_fields = read_fields
        # The peers from which this host was cut off. They are kept after their connections have timed out.
        self._lost: set[PeerName] = set()
        # When each neighbour was first seen stalled, and when some neighbour was last seen not to be silent.
        self._stalled_at: dict[PeerName, float] = {}
        self._reached_at = -inf
        # When each peer fell silent, on the router's clock.
        self._silent_at: dict[PeerName, float] = {}

    def refresh(self) -> set[PeerName]:
        """Find the silent peers, record them in the peers' states, and return them."""
        router = self._router
        router.states.silent = silent = _find_silent(router, self._read_fields)
        # A silent peer may leave the topology before that is confirmed.
        recent, reached = self.list_unconfirmed(), router.topology.names()
        self._silent_at = {name: self._silent_at.get(name, router.now()) for name in silent | (recent - reached)}
        return silent

    def list_unconfirmed(self) -> set[PeerName]:
        """The peers that have fallen silent a moment ago, as of the last `refresh`."""
        return {name for name, at in self._silent_at.items() if self._router.now() - at < _CONFIRM_S}

    def find_given_address(self, name: PeerName) -> str:
        """The address by which the operator has named a peer; empty if it was discovered, or has only dialled us."""
        maker = self._router.connection_maker
        if address := maker.find_direct_address(name):
            return address
        path = None if name in self._router.connections else find_peer_path(self._router, name)
        return path.address if path is not None and path.address in maker.direct_addresses else ""

    def check_cut_off(self, absent: Collection[PeerName], now: float) -> bool:
        """Return whether this host is cut off. Call it regularly, with the peers that have left and own addresses.

        That state lasts until a peer answers, or none of the lost ones is known any longer.
        """
        router = self._router
        stalled = dict.fromkeys(list_stalled_neighbours(router), now)
        silent = self.refresh() if stalled or self._stalled_at or router.states.silent else set()
        # A peer stays silent after our connection has timed out, while another one lists a link to it.
        kept = {name: at for name, at in self._stalled_at.items() if name in stalled or name in silent}
        self._stalled_at = stalled | kept
        # A link that another one has outlasted proves nothing about this host's uplink.
        together = [name for name in silent if self._reached_at - self._stalled_at.get(name, inf) < _STALL_SPREAD_S]
        if router.neighbours.keys() - silent:
            self._lost, self._reached_at = set(), now
        # A single peer that was not given may be a laptop that sleeps.
        elif len(together) > 1 or any(map(self.find_given_address, silent)):
            self._lost |= silent
        return any(name in silent or name in absent for name in self._lost - self.list_unconfirmed())
