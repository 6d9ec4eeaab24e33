"""Decides which clusters are members. All gateways reach the same result from the same records.

Claims to a name and aliases are admitted in the order of their times, unless they conflict with an admitted one. A
cluster claims only what is free in its view, and withdraws a claim that has lost. A newcomer therefore never displaces
a member.

A newcomer claims once a member lists it in `known`, with a time later than every claim that it knows, even if its clock
is behind. The first cluster claims when it has the record of the second, whose networks it can then avoid. Claims
conflict only after concurrent joins, a restore, or joins on both sides of a partition. The loser chooses other aliases,
or stays refused if its name or a given alias is the cause.
Source: docs/protocol/clusters.md, "Admission".
"""

from collections.abc import Iterable, Sequence

from weave_py.kubernetes.clusters.aliases import choose_aliases, is_accepted, judge_alias
from weave_py.kubernetes.clusters.records import Record
from weave_py.kubernetes.clusters.state import GatewayProblem


def admit_members(records: Iterable[Record]) -> list[Record]:
    """The members, the oldest first."""
    members: list[Record] = []
    for record in sorted(records, key=lambda record: (record.claimed_at, record.key)):
        if record.claimed_at and not record.has_left and find_conflict(record, members) is None:
            members.append(record)
    return members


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
    """Why one of two members does not route the other's aliases."""
    for receiver, owner in (one, other), (other, one):
        refused = [alias for alias in owner.plan.aliases if not is_accepted(alias, owner.key, receiver.accepted)]
        if refused:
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
