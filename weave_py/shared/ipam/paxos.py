"""Consensus on the first ring: single-decree Paxos over gossip.

The value is the list of peers among which the ring is divided. Every elector stores the promises and acceptances of all
electors, and sends them all. Promises are not durable, so each incarnation has its own claims, but a quorum counts
peers. Source: docs/protocol/ipam.md, "Consensus".
"""

from collections.abc import Mapping
from typing import NamedTuple

from mesh.base.names import UNKNOWN, PeerName


class ElectorId(NamedTuple):
    """One incarnation of an elector."""

    name: PeerName = UNKNOWN
    uid: int = 0


class Proposal(NamedTuple):
    """A proposal number (ballot), ordered by round, then by proposer. Round 0 means none."""

    round: int = 0
    proposer: ElectorId = ElectorId()


NONE = Proposal()


class SeedProposal(NamedTuple):
    """The peer names, in any order, and the proposal that first contained them."""

    names: tuple[PeerName, ...] = ()
    origin: Proposal = NONE


class ElectorState(NamedTuple):
    """The latest promise and acceptance of one elector."""

    promise: Proposal = NONE
    accepted: Proposal = NONE
    value: SeedProposal = SeedProposal()


class Paxos:
    """One elector. `quorum` is the number of electors that must accept; it is set before anything is proposed."""

    def __init__(self, me: ElectorId) -> None:
        self.me = me
        self.quorum = 0
        self.knows: dict[ElectorId, ElectorState] = {}

    def learn(self, others: Mapping[ElectorId, ElectorState]) -> bool:
        """Merge newer claims; returns whether there were any."""
        changed = False
        for node, claims in others.items():
            before = self.knows.get(node)
            after = claims if before is None else _merge_claims(before, claims)
            if after != before:
                self.knows[node] = after
                changed = True
        return changed

    def propose(self) -> None:
        """Start a round above all known ones."""
        highest = max((max(c.promise.round, c.accepted.round) for c in self.knows.values()), default=0)
        ours = self.knows.get(self.me, ElectorState())
        self.knows[self.me] = ours._replace(promise=Proposal(highest + 1, self.me))
        if self.quorum == 1:
            self.advance()

    def advance(self) -> bool:
        """Promise and accept as far as possible; returns whether our claims changed."""
        before = self.knows.get(self.me, ElectorState())
        ours = before._replace(promise=max((c.promise for c in self.knows.values()), default=NONE))
        self.knows[self.me] = ours
        if ours.promise.proposer == self.me:
            promised = {node: claims for node, claims in self.knows.items() if claims.promise == ours.promise}
            if self.quorum <= len({node.name for node in promised}):
                latest = max(promised.values(), key=lambda claims: claims.accepted)
                value = latest.value if latest.accepted.round else SeedProposal(self.list_electors(), ours.promise)
                ours = ours._replace(accepted=ours.promise, value=value)
        for claims in self.knows.values():
            if claims.accepted.round and claims.accepted == ours.promise:
                ours = ours._replace(accepted=claims.accepted, value=claims.value)
                break
        self.knows[self.me] = ours
        same_proposals = (before.promise, before.accepted) == (ours.promise, ours.accepted)
        return not same_proposals or before.value.origin != ours.value.origin

    def consensus(self) -> tuple[PeerName, ...] | None:
        """The agreed value, once a quorum has accepted it in one proposal.

        Acceptances of different proposals do not add up: one between them may have another value, which can still win.
        """
        voters: dict[Proposal, set[PeerName]] = {}
        for node, claims in self.knows.items():
            if claims.accepted.round:
                voters.setdefault(claims.accepted, set()).add(node.name)
                if 0 < self.quorum <= len(voters[claims.accepted]):
                    return claims.value.names
        return None

    def list_electors(self) -> tuple[PeerName, ...]:
        return tuple(sorted({node.name for node in self.knows}))


def _merge_claims(ours: ElectorState, theirs: ElectorState) -> ElectorState:
    if theirs.promise > ours.promise:
        ours = ours._replace(promise=theirs.promise)
    if theirs.accepted > ours.accepted:
        ours = ours._replace(accepted=theirs.accepted, value=theirs.value)
    return ours
