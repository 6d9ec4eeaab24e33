"""Derives the hosts' names and states from the entries of the document. Sans-IO."""

from collections.abc import Collection, Container, Iterable, Mapping
from typing import NamedTuple, TypedDict

from mesh.base.names import PeerName, format_peer_name
from weave_py.hosts.membership.document import Member
from weave_py.shared.runtime.report import format_time


class MemberRow(TypedDict):
    Name: str
    Peer: str
    Addresses: list[str]
    Groups: list[str]
    State: str  # "invited", "connected", "unreachable", "left" or "revoked"
    LastSeen: str | None  # when this router last saw a host that is not connected


class Presence(NamedTuple):
    """What one router knows of the hosts."""

    # The addresses of the connected hosts' names.
    connected: Mapping[PeerName, tuple[str, ...]]
    # The owners of address ranges; empty without a ring. A host gives its ranges away when it leaves.
    owners: Collection[PeerName]
    # When each host was last seen, in Unix seconds.
    last_seen: Mapping[PeerName, int]

    def update(self, member: Member) -> Member:
        """Return an entry with what is known of the holder of its key."""
        if member.peer not in self.connected and member.peer not in self.owners:
            return member
        if member.is_guest:
            return member._replace(joined=True)
        return member._replace(joined=True, addresses=self.connected.get(member.peer) or member.addresses)


def map_reserved_names(members: Iterable[Member], revoked: Container[bytes]) -> dict[str, set[PeerName]]:
    """Return the hosts by name. A name is reserved from the first join until the revocation."""
    names: dict[str, set[PeerName]] = {}
    for member in members:
        if member.joined and member.key not in revoked:
            names.setdefault(member.name, set()).add(member.peer)
    return names


def describe_members(members: Iterable[Member], revoked: Container[bytes], presence: Presence) -> list[MemberRow]:
    """Return a row for each host, sorted by name. Of its keys, a valid one that it has used counts."""
    by_peer = {each.peer: each for each in sorted(members, key=lambda each: (each.key not in revoked, each.joined))}
    rows = [_describe_member(each, each.key in revoked, presence) for each in by_peer.values()]
    return sorted(rows, key=lambda row: (row["Name"], row["Peer"]))


def _describe_member(member: Member, is_revoked: bool, presence: Presence) -> MemberRow:
    if is_revoked:
        state = "revoked"
    elif member.peer in presence.connected:
        state = "connected"
    elif not member.joined:
        state = "invited"
    else:
        state = "left" if presence.owners and member.peer not in presence.owners else "unreachable"
    seen = None if state in ("connected", "invited") else presence.last_seen.get(member.peer)
    return {
        "Name": member.name,
        "Peer": format_peer_name(member.peer),
        "Addresses": list(presence.update(member).addresses) if state in ("connected", "unreachable") else [],
        "Groups": [] if is_revoked else list(member.groups),
        "State": state,
        "LastSeen": None if seen is None else format_time(seen),
    }
