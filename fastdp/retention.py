"""Decides how long the kernel keeps forwarding to a peer whose router is away. No I/O.

A host's kernel forwards without its router, so a peer that leaves the topology keeps its entry in our table. The entry
is probed once a second along its own path, and stays while the peer's kernel answers. Time is counted in these rounds,
so a router that was itself suspended expires nobody. Source: docs/protocol/vxlan.md, "Kernel probes".
"""

from dataclasses import dataclass

from mesh.base.names import PeerName

PROBE_INTERVAL_S = 1.0
# An entry ends after this many rounds without an answer. Kernels of earlier releases never answer.
SILENT_ROUNDS = 30
GRACE_S = SILENT_ROUNDS * PROBE_INTERVAL_S
# Other routers may not have noticed yet that a neighbour is gone, and fastdp may be about to be established again.
_DETOUR_ROUNDS = 3


@dataclass(slots=True)
class Retained:
    """A retained entry. `name`: its peer; None for an inherited entry whose kernel has not answered yet.

    `trees`: short ids of the sources whose floods we pass on to it. `renewable`: whether answers prolong the entry.
    `has_detour`: the topology offers another route.
    """

    name: PeerName | None
    trees: frozenset[int]
    renewable: bool = True
    has_detour: bool = False
    silent_rounds: int = 0
    detour_rounds: int = 0


class Retention:
    """The retained entries of one table, by short id."""

    def __init__(self) -> None:
        self.entries: dict[int, Retained] = {}
        self._removed: set[PeerName] = set()
        # Peers that lose their connections for a withdrawn password leave the topology within these rounds.
        self._refusing_rounds = 0

    def is_revoked(self, entry: Retained) -> bool:
        """Whether the peer may no longer be part of the mesh."""
        return self._refusing_rounds > 0 or entry.name in self._removed

    def is_over(self, entry: Retained) -> bool:
        """Whether an entry must end."""
        expired = entry.silent_rounds >= SILENT_ROUNDS or entry.detour_rounds >= _DETOUR_ROUNDS
        return expired or self.is_revoked(entry)

    def record_answer(self, short: int, name: PeerName | None, *, router_away: bool) -> None:
        """The kernel with this short id has answered. `name` is None if only its traffic shows that it forwards."""
        entry = self.entries.get(short)
        if entry is None:
            return
        entry.name = entry.name or name
        if entry.renewable and entry.name is not None and name in (None, entry.name):
            entry.silent_rounds = 0
            if router_away:
                # A route by others cannot be better: it ends at the same absent router.
                entry.detour_rounds = 0

    def count_round(self) -> bool:
        """A round of probes is over. Returns whether an entry must end."""
        self._refusing_rounds = max(0, self._refusing_rounds - 1)
        for entry in self.entries.values():
            entry.silent_rounds += 1
            entry.detour_rounds = entry.detour_rounds + 1 if entry.has_detour else 0
        return any(map(self.is_over, self.entries.values()))

    def revoke(self, name: PeerName) -> None:
        """Do not retain a peer that was removed from the mesh, until `readmit`."""
        self._removed.add(name)

    def readmit(self, name: PeerName) -> None:
        """A peer has joined the mesh, or joined it again."""
        self._removed.discard(name)

    def revoke_all(self) -> None:
        """Retain no peer that is away now or leaves soon."""
        self._refusing_rounds = SILENT_ROUNDS

    def limit_to_grace(self) -> None:
        """Let the present entries end after the grace time, whether they answer or not."""
        for entry in self.entries.values():
            entry.renewable = False
