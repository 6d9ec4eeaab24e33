"""Agreement on the first ring: Paxos over gossip, for a single value.

The value is the list of peers among which the ring is divided. Every elector stores the promises and acceptances of all
and sends them all. Since a process forgets its promises when it ends, each start counts as a new elector.
Source: docs/protocol/ipam.md, "Consensus".
"""

from collections.abc import Mapping
from typing import NamedTuple

from mesh.base.names import UNKNOWN, PeerName


class Node(NamedTuple):
    """One run of an elector."""

    name: PeerName = UNKNOWN
    uid: int = 0


class Proposal(NamedTuple):
    """A proposal. Ordered by round, then by proposer; round 0 means none."""

    round: int = 0
    proposer: Node = Node()


NONE = Proposal()


class Value(NamedTuple):
    """The names, in any order, and the proposal that first contained them."""

    names: tuple[PeerName, ...] = ()
    origin: Proposal = NONE


class Claims(NamedTuple):
    """What is known about one elector."""

    promise: Proposal = NONE
    accepted: Proposal = NONE
    value: Value = Value()


class Paxos:
    """One elector. `quorum` electors must accept; it is set before anything is proposed."""

    def __init__(self, me: Node) -> None:
        self.me = me
        self.quorum = 0
        self._knows: dict[Node, Claims] = {}

    @property
    def knows(self) -> Mapping[Node, Claims]:
        return self._knows

    def learn(self, others: Mapping[Node, Claims]) -> bool:
        """Merge newer claims; returns whether there were any."""
        changed = False
        for node, claims in others.items():
            before = self._knows.get(node)
            after = claims if before is None else _later(before, claims)
            if after != before:
                self._knows[node] = after
                changed = True
        return changed

    def propose(self) -> None:
        """Begin a round above all known ones."""
        highest = max((max(c.promise.round, c.accepted.round) for c in self._knows.values()), default=0)
        ours = self._knows.get(self.me, Claims())
        self._knows[self.me] = ours._replace(promise=Proposal(highest + 1, self.me))
        if self.quorum == 1:
            self.think()

    def think(self) -> bool:
        """Promise and accept as far as possible; returns whether our claims changed."""
        before = self._knows.get(self.me, Claims())
        ours = before._replace(promise=max((c.promise for c in self._knows.values()), default=NONE))
        self._knows[self.me] = ours
        if ours.promise.proposer == self.me:
            promised = [claims for claims in self._knows.values() if claims.promise == ours.promise]
            if self.quorum <= len(promised):
                latest = max(promised, key=lambda claims: claims.accepted)
                value = latest.value if latest.accepted.round else Value(self._names(), ours.promise)
                ours = ours._replace(accepted=ours.promise, value=value)
        for claims in self._knows.values():
            if claims.accepted.round and claims.accepted == ours.promise:
                ours = ours._replace(accepted=claims.accepted, value=claims.value)
                break
        self._knows[self.me] = ours
        return (before.promise, before.accepted, before.value.origin) != (
            ours.promise,
            ours.accepted,
            ours.value.origin,
        )

    def consensus(self) -> tuple[PeerName, ...] | None:
        """The agreed value, once a quorum has accepted it."""
        counts: dict[Proposal, int] = {}
        for claims in self._knows.values():
            if claims.accepted.round:
                origin = claims.value.origin
                counts[origin] = counts.get(origin, 0) + 1
                if 0 < self.quorum <= counts[origin]:
                    return claims.value.names
        return None

    def _names(self) -> tuple[PeerName, ...]:
        return tuple(sorted({node.name for node in self._knows}))


def _later(one: Claims, other: Claims) -> Claims:
    if other.promise > one.promise:
        one = one._replace(promise=other.promise)
    if other.accepted > one.accepted:
        one = one._replace(accepted=other.accepted, value=other.value)
    return one
