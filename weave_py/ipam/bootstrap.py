"""Creates the first ring: by consensus, among named peers, or not at all if others shall.

Nothing happens until an operation needs the ring. A peer that could create one alone, but was given peers, first waits
for one of them: that peer may have a ring, and two rings cannot be merged. Source: docs/protocol/ipam.md, "Consensus".
"""

import logging
from collections.abc import Mapping
from typing import NamedTuple

from mesh.base.names import PeerName, parse_peer_name
from weave_py.ipam.interfaces import Mesh
from weave_py.ipam.paxos import Claims, Node, Paxos

# How long a peer that could create a ring alone waits for its given peers, from its first tick.
_WAIT_FOR_PEERS_S = 30.0


class Init(NamedTuple):
    """How to make the first ring: consensus of `quorum` electors (0: estimated), among `seeds`, or by others only."""

    elector: bool = True
    quorum: int = 0
    seeds: tuple[PeerName, ...] = ()

    @classmethod
    def parse(cls, text: str) -> "Init":
        """Parse the value of `--ipalloc-init`, which the settings have validated."""
        mode, _, parameter = text.partition("=")
        if mode == "observer":
            return cls(elector=False)
        if mode == "seed":
            return cls(seeds=tuple(parse_peer_name(name) for name in parameter.split(",")))
        count = int(parameter or 0)
        return cls(quorum=count // 2 + 1 if count else 0)


class Step(NamedTuple):
    """Whether to broadcast our state, and the peers among which to divide the ring, if agreed."""

    tell: bool = False
    names: tuple[PeerName, ...] | None = None


class Bootstrap:
    """This peer's part in creating the ring. `waiting`: an operation needs the ring."""

    def __init__(self, me: Node, init: Init, mesh: Mesh, log: logging.Logger, *, lost: bool) -> None:
        self.waiting = False
        # A peer that lost its state must not make a second ring.
        self.elector = init.elector and not lost
        self.paxos = Paxos(me)
        self.seeds = init.seeds if self.elector else ()
        self._quorum = init.quorum
        self._graced_until: float | None = None
        self._grace = _WAIT_FOR_PEERS_S
        self._was_alone = False
        self._mesh = mesh
        self._log = log

    def begin(self) -> Step:
        """An operation needs a ring: begin to create one."""
        if self.seeds:
            return Step(names=self.seeds)
        self.waiting = True
        if self.elector and not self.paxos.quorum:
            self.paxos.quorum = self._quorum or (self._mesh.target_count() + 1) // 2 + 1
            if not self._quorum:
                self._log.info("Assuming quorum size of %d", self.paxos.quorum)
        return self.seek()

    def tick(self, now: float) -> None:
        """Called regularly with a monotonic time in seconds."""
        if self._graced_until is None:
            self._graced_until = now + _WAIT_FOR_PEERS_S
        self._grace = max(0.0, self._graced_until - now)

    def patience(self) -> float:
        """Seconds left to wait for the given peers before creating a ring alone."""
        return self._grace if self.waiting and self._is_alone() else 0.0

    def _is_alone(self) -> bool:
        """Whether our own vote is a quorum although we were given other peers."""
        if not self.elector or self.paxos.quorum != 1 or not self._mesh.target_count():
            return False
        return all(name == self.paxos.me.name for name in self._mesh.names())

    def leave_to_others(self) -> None:
        """Create no first ring in this run of the process."""
        self.elector, self.seeds, self.waiting = False, (), False

    def seek(self) -> Step:
        """Propose a ring; an observer asks others for theirs."""
        alone = self._is_alone()
        if self.patience():
            self._was_alone = True
            return Step()
        if self._was_alone and not alone:
            # The first peers are connected: if they have a ring, it arrives before the next tick.
            self._was_alone = False
            return Step(True)
        if self.elector:
            if alone:
                self._log.warning("None of the given peers is reachable: creating an address ring without them")
            self.paxos.propose()
        return Step(True, self._agreed())

    def heard(self, knowledge: Mapping[Node, Claims]) -> Step:
        """Merge the claims that another elector sent."""
        tell = self.elector and self.paxos.learn(knowledge) and self.paxos.think()
        return Step(tell, self._agreed())

    def knowledge(self) -> Mapping[Node, Claims] | None:
        """Our claims, to send to other electors; None from an observer."""
        return self.paxos.knows if self.elector else None

    def _agreed(self) -> tuple[PeerName, ...] | None:
        return self.paxos.consensus() if self.elector else None
