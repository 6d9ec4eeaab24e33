"""Decides which clusters are members.

A gateway keeps a claim to a name and aliases that it has admitted until the owner withdraws it, leaves or is removed.
After concurrent joins, gateways may have admitted conflicting claims. The oldest member's choice then tells one owner
to withdraw; the rival's word never does. Source: docs/protocol/clusters.md, "Admission".
"""

import hashlib
from collections.abc import Collection, Iterable, Sequence
from itertools import chain, takewhile

from weave_py.clusters.aliases import choose_aliases, is_accepted, judge_alias
from weave_py.clusters.fields import encode_document, encode_value
from weave_py.clusters.keys import PROOF_BYTES
from weave_py.clusters.records import Record
from weave_py.clusters.state import GatewayProblem


def identify_claim(record: Record) -> bytes:
    """A hash of all that can conflict, so a changed claim is a new one."""
    claim = encode_document({"claim": encode_value((record.key, record.claimed_at, record.name, *record.plan))})
    return hashlib.blake2b(claim.encode(), digest_size=PROOF_BYTES).digest()


def admit_members(records: Iterable[Record], admitted: Sequence[bytes], inviter: bytes) -> list[Record]:
    """The members, the oldest first. New claims follow the `admitted` ones, in the order that those members give."""
    by_time = sorted(records, key=lambda record: (record.claimed_at, record.key))
    claims = {identify_claim(record): record for record in by_time if record.claimed_at and not record.has_left}
    guides = [claims[claim] for claim in admitted if claim in claims] + [one for one in by_time if one.key == inviter]
    members: list[Record] = []
    for claim in dict.fromkeys(chain(admitted, *(guide.admitted for guide in guides), claims)):
        if claim in claims and find_conflict(claims[claim], members) is None:
            members.append(claims[claim])
    return members


def list_arbiters(own: Record, others: Sequence[Record]) -> tuple[bytes, ...]:
    """Once a member has admitted our claim, neither it nor a younger one can decide against that."""
    claim = identify_claim(own)
    confirming = {other.key for other in others if claim in other.admitted}
    return tuple(takewhile(lambda key: key not in confirming, own.arbiters))


def has_lost_claim(own: Record, others: Sequence[Record], records: Collection[Record]) -> bool:
    """Whether to withdraw our claim. `others` are the members if we do."""
    # A rival need not be among them, since a third claim may keep it out here.
    claim, claimants = identify_claim(own), (one for one in records if one.claimed_at and not one.has_left)
    rivals = {identify_claim(one): one for one in claimants if find_conflict(own, [one])}
    prefers_rival: dict[bytes, bool] = {}
    for other in (one for one in others if one not in rivals.values()):
        if not other.signs_links:
            # A gateway of 0.2.0 admits the earlier claim.
            earliest = min((own, *rivals.values()), key=lambda record: (record.claimed_at, record.key))
            prefers_rival[other.key] = earliest is not own
        elif {claim, *rivals}.intersection(other.admitted):
            prefers_rival[other.key] = claim not in other.admitted
    # The arbiter may have been removed or restored. A claim that nobody else admits has no traffic to lose.
    is_unanimous = set(prefers_rival.values()) == {True}
    prefers_rival |= {one.key: True for one in records if one.has_left and rivals.keys() & one.admitted}
    return next((prefers_rival[key] for key in own.arbiters if key in prefers_rival), is_unanimous)


def find_conflict(record: Record, members: Sequence[Record]) -> GatewayProblem | None:
    """Why this cluster cannot be admitted beside these members. The text reads the same in every cluster."""
    name = record.name
    for member in members:
        if member.name == name:
            remedy = f"join with another --name, or first run 'kubectl weave cluster remove {name}' in a member"
            remedy += "; 'revoke' there removes only the refused one"
            return GatewayProblem("duplicate-name", f"the name {name} is taken by another cluster", remedy)
        for alias in record.plan.aliases:
            if conflict := judge_alias(alias, member.plan.describe_networks(member.name)):
                remedy = f"join {name} again without --alias, or with a free one"
                return GatewayProblem("alias-overlap", f"the alias {alias} of {name} {conflict}", remedy)
        for alias in member.plan.aliases:
            if conflict := judge_alias(alias, record.plan.describe_networks(name)):
                remedy = f"let {member.name} leave, and join again after {name}"
                return GatewayProblem("alias-overlap", f"the alias {alias} of {member.name} {conflict}", remedy)
    return None


def find_unaccepted(one: Record, other: Record) -> GatewayProblem | None:
    """Why one of two members does not route the other's aliases. A gateway of 0.2.0 routes all."""
    for receiver, owner in (one, other), (other, one):
        refused = [alias for alias in owner.plan.aliases if not is_accepted(alias, owner.key, receiver.accepted)]
        if refused and receiver.signs_links:
            ranges = ",".join(map(str, refused))
            reason = f"{receiver.name} has not accepted the alias {ranges} of {owner.name}"
            remedy = f"if {receiver.name} needs no other host there, run 'kubectl weave cluster accept {ranges}' in it"
            return GatewayProblem("alias-not-accepted", reason, remedy)
    return None


def find_refusal(record: Record, members: Sequence[Record]) -> GatewayProblem | None:
    """Why a cluster that is no member cannot claim its name and aliases; None if it can."""
    if (conflict := find_conflict(record, members)) is not None:
        return conflict
    if choose_aliases(record.plan, [member.plan for member in members], record.key) is None:
        reason = f"no free alias is as large as the pod range of {record.name}"
        return GatewayProblem("no-alias", reason, "join again with --alias, and a network that no member uses")
    return None
