"""Decides when the authority's router signs a new document, and what that contains. Sans-IO.

The next document is the newest one, merged with the authority's certificates and with every other version that the
router has seen. So an authority from a backup adopts what the mesh knows, whichever serial number is higher.
"""

from collections.abc import Container, Mapping

from weave_py.hosts.membership.authority import Authority
from weave_py.hosts.membership.document import Document, Member, Members, merge_members
from weave_py.hosts.membership.members.groups import check_namespace, list_groups
from weave_py.hosts.membership.members.listing import Presence
from weave_py.hosts.membership.statements import MembershipError


def plan_members(
    newest: Document,
    superseded: Members,
    authority: Authority,
    presence: Presence,
    *,
    revoked: Container[bytes],
    unissued: Container[str],
    withdrawn: Container[str],
) -> Members:
    """Return the entries of the next document.

    No host has got the newest key of the `unissued` names. The `withdrawn` ones have no open invitation either.
    """
    members = dict(newest.members)
    certified = (Member(each.key, each.name, each.label) for each in authority.certificates)
    others = (*superseded.values(), *certified)
    merge_members(members, (each for each in others if each.joined or each.name not in withdrawn))
    for member in list(members.values()):
        if member.key not in revoked and (member.joined or member.name not in unissued):
            members[member.id] = presence.update(member)
    return members


def drop_withdrawn(members: Members, withdrawn: Container[str]) -> Members:
    """Remove the entries of invitations that have ended unused.

    Only a command may cause this: another copy of the authority adds them again, and the two would never stop.
    """
    return {each.id: each for each in members.values() if each.joined or each.name not in withdrawn}


def rename_member(members: Members, old: str, new: str, revoked: Container[bytes], now: int) -> Members:
    """Return the entries with a host's new name. `now` is a Unix time. Raises MembershipError."""
    valid = [each for each in members.values() if each.key not in revoked]
    if not any(each.name == old and each.joined for each in valid):
        raise MembershipError(f"no host has joined as {old}: 'weave members' lists the names")
    check_namespace([new], list_groups(members, revoked))
    # The time orders two changes if a restored authority made the second without knowing the first.
    renamed = (each._replace(name=new, renamed=max(each.renamed + 1, now)) for each in valid if each.name == old)
    return members | {each.id: each for each in renamed}


def sign_members(
    authority: Authority, newest: Document, members: Members, sections: Mapping[str, object], revoked: Container[bytes]
) -> Document:
    """Return the next document, or the newest if nothing has changed. Raises MembershipError if it is too large."""

    def sign(members: Members) -> Document:
        if (members, sections) == (newest.members, newest.sections):
            return newest
        return authority.sign_document(newest._replace(sections=sections), members)

    try:
        return sign(members)
    except MembershipError:
        return sign({each.id: each for each in members.values() if each.key not in revoked})
