"""Decides how long the kernel keeps forwarding to a peer whose router is away (graceful restart). Sans-IO.

A host's kernel forwards without its router, so a peer that leaves the topology keeps its entry in our table. The entry
is probed once a round along its own path, and stays while the peer's kernel answers. Time is counted in rounds, so a
router that was itself suspended expires nobody. Source: docs/protocol/vxlan.md, "Kernel probes".
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

from fastdp.timing import TIMING
from mesh.base.names import PeerName

# An entry ends after this many rounds without an answer.
SILENT_ROUNDS = round(TIMING.grace / TIMING.probe_interval)
# An entry gives way to another route after this many rounds. Until then, other routers may not have noticed that the
# neighbour is gone, and fastdp may be about to be established again.
_DETOUR_ROUNDS = 3
# A kernel's answer that its router is away holds for this many rounds, since probes get lost.
_AWAY_ROUNDS = 4


@dataclass(slots=True, eq=False, repr=False)
class RetainedEntry:
    name: PeerName | None  # None for an inherited entry whose kernel has not answered yet
    trees: frozenset[int]  # the short ids of the sources whose floods we pass on to the peer
    is_neighbour: bool = False
    renewable: bool = True  # whether answers prolong the entry
    has_detour: bool = False  # whether the topology offers another route
    is_answered: bool = False  # whether an answer has prolonged it in this round
    has_left: bool = False  # whether the neighbour's router runs, and yet is not connecting to ours
    silent_rounds: int = 0
    detour_rounds: int = 0
    away_rounds_left: int = 0


class Retention:
    """The retained entries of one table, by short id."""

    def __init__(self) -> None:
        self.entries: dict[int, RetainedEntry] = {}
        self._removed: set[PeerName] = set()
        # Peers that lose their connections for a withdrawn password leave the topology within these rounds.
        self._refusing_rounds = 0
        self._exempt: frozenset[PeerName] = frozenset()
        # This receives each round's result (`mesh.topology.states.PeerStates.on_probe_round`).
        self.on_round: Callable[[Mapping[PeerName | None, bool]], None] = lambda retained: None

    def is_revoked(self, entry: RetainedEntry) -> bool:
        """Return whether the peer may have been excluded from the mesh."""
        return (self._refusing_rounds > 0 and entry.name not in self._exempt) or entry.name in self._removed

    def is_expired(self, entry: RetainedEntry) -> bool:
        expired = entry.silent_rounds >= SILENT_ROUNDS or entry.detour_rounds >= _DETOUR_ROUNDS
        return expired or self.is_revoked(entry)

    def is_router_away(self, name: PeerName) -> bool:
        """Return whether the peer's kernel has just answered that it awaits its router."""
        return any(entry.name == name and entry.away_rounds_left for entry in self.entries.values())

    def record_answer(self, short_id: int, name: PeerName | None, *, awaits_router: bool) -> None:
        """Record that a peer's kernel has answered. `name` is None if only its traffic shows that it forwards.

        `awaits_router`: the peer's router is away, or its new fastdp link is being established.
        """
        entry = self.entries.get(short_id)
        if entry is None:
            return
        entry.name = entry.name or name
        if entry.name is None or name not in (None, entry.name):
            return
        if name is not None:
            # The router of a peer behind an absent relay runs, too, but cannot connect.
            entry.has_left = entry.is_neighbour and not awaits_router
            entry.away_rounds_left = _AWAY_ROUNDS if awaits_router else 0
        if entry.renewable and not entry.has_left:
            entry.silent_rounds, entry.is_answered = 0, True
            if awaits_router:
                # No other route can be better: it ends at the same absent router, or is about to be replaced.
                entry.detour_rounds = 0

    def count_round(self) -> bool:
        """Finish a round of probes. Return whether an entry has expired."""
        self._refusing_rounds = max(0, self._refusing_rounds - 1)
        self.on_round({entry.name: entry.is_answered for entry in self.entries.values() if not self.is_revoked(entry)})
        for entry in self.entries.values():
            entry.is_answered = False
            entry.silent_rounds += 1
            entry.away_rounds_left = max(0, entry.away_rounds_left - 1)
            entry.detour_rounds = entry.detour_rounds + 1 if entry.has_detour else 0
        return any(map(self.is_expired, self.entries.values()))

    def revoke(self, name: PeerName) -> None:
        """Do not retain a peer that was removed from the mesh, until `readmit`."""
        self._removed.add(name)

    def readmit(self, name: PeerName) -> None:
        """Allow retention again for a peer that has joined the mesh."""
        self._removed.discard(name)

    def revoke_all(self, exempt: Collection[PeerName] = ()) -> None:
        """Retain no peer that is away now or leaves soon, unless it is exempt."""
        self._refusing_rounds, self._exempt = SILENT_ROUNDS, frozenset(exempt)

    def limit_to_grace(self) -> None:
        """Let the current entries end after the grace period, whether their peers answer or not."""
        for entry in self.entries.values():
            entry.renewable = False
