"""Decides which clusters are members. All gateways reach the same result from the same records.

Claims to a name and aliases are admitted in the order of their times, unless they conflict with an admitted one. A
cluster claims only what is free in its view, and withdraws a claim that has lost. A newcomer therefore never displaces
a member. Source: docs/protocol/clusters.md, "Admission".
"""

from collections.abc import Iterable, Sequence

from weave_py.clusters.aliases import choose_aliases, find_free_alias, find_overlap
from weave_py.clusters.keys import derive_peer_name
from weave_py.clusters.records import Record
from weave_py.clusters.state import GatewayProblem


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
        if member.name == name or derive_peer_name(member.key) == derive_peer_name(record.key):
            remedy = f"join with another --name, or run 'kubectl weave cluster remove {name}' in a member"
            return GatewayProblem("duplicate-name", f"the name {name} is taken by another cluster", remedy)
        if overlap := find_overlap(record.plan.aliases, member.plan):
            alias, network, kind = overlap
            reason = f"the alias {alias} of {name} overlaps the {kind} {network} of {member.name}"
            return GatewayProblem("alias-overlap", reason, f"join {name} again without --alias, or with a free one")
        if overlap := find_overlap(member.plan.aliases, record.plan):
            alias, network, kind = overlap
            reason = f"the alias {alias} of {member.name} overlaps the {kind} {network} of {name}"
            taken = [network for other in (record, *members) for network in other.plan.list_networks()]
            free = find_free_alias(alias, taken, member.key) or "FREE_NETWORK"
            return GatewayProblem(
                "alias-overlap", reason, f"let {member.name} leave, and join again with --alias {free}"
            )
    return None


def find_refusal(record: Record, members: Sequence[Record]) -> GatewayProblem | None:
    """Why a cluster that is no member cannot claim its name and aliases; None if it can."""
    if (conflict := find_conflict(record, members)) is not None:
        return conflict
    if choose_aliases(record.plan, [member.plan for member in members], record.key) is None:
        reason = f"no free alias is as large as the pod range of {record.name}"
        return GatewayProblem("no-alias", reason, "join again with --alias, and a network that no member uses")
    return None
