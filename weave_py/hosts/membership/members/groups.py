"""The groups of members, which share one namespace with the hosts. Sans-IO."""

from collections.abc import Callable, Collection, Container, Iterable

from mesh.base.names import PeerName
from weave_py.hosts.membership.document import GUESTS, Members
from weave_py.hosts.membership.members.listing import Presence
from weave_py.hosts.membership.statements import MembershipError, parse_label

# This word stands for an empty list of groups.
_NONE = "none"


def parse_groups(words: Iterable[str]) -> tuple[str, ...]:
    """Return the sorted groups of words, each of which may be a list with commas. Raises MembershipError."""
    names = {parse_label(name.strip(), "group") for word in words for name in word.split(",") if name.strip()}
    return tuple(sorted(names - {_NONE}))


def check_namespace(hosts: Iterable[str], groups: Iterable[str]) -> None:
    """Raise MembershipError if a name would stand for both a host and a group."""
    if shared := {*hosts} & {*groups}:
        raise MembershipError(f"{min(shared)} would name both a host and a group: choose another name")


def list_groups(members: Members, revoked: Container[bytes]) -> set[str]:
    return {GUESTS, *(group for each in members.values() if each.key not in revoked for group in each.groups)}


def regroup_members(
    members: Members, names: Collection[str], groups: tuple[str, ...], revoked: Container[bytes], now: int
) -> Members:
    """Return the entries with the new groups of some hosts. `now` is a Unix time. Raises MembershipError."""
    valid = [each for each in members.values() if each.key not in revoked]
    if unknown := {*names} - {each.name for each in valid}:
        raise MembershipError(f"no host is called {min(unknown)}: 'weave members' lists the names")
    check_namespace((each.name for each in valid), groups)
    # Each invitation is a new decision, or an absent host could bring back the groups of an expired one.
    changed = (each for each in valid if each.name in names and (each.groups != groups or not each.joined))
    # The time orders two changes if a restored authority made the second without knowing the first.
    return members | {each.id: each._replace(groups=groups, regrouped=max(each.regrouped + 1, now)) for each in changed}


def confirm_guest_addresses(
    members: Members,
    revoked: Container[bytes],
    presence: Presence,
    list_forms: Callable[[PeerName, str], tuple[str, ...]],
) -> Members:
    """Return the entries with one address of the ring for each guest, which must be its own and no other member's.

    `list_forms` returns an address in each of the mesh's families, or nothing unless it is that host's own. A guest
    keeps its address while it still has that one, or no valid other.
    """
    valid, confirmed = [each for each in members.values() if each.key not in revoked], dict(members)
    # The allocator reuses the addresses of a host that has left. An ordinary member outranks a guest.
    remaining = sorted((each for each in valid if each.peer in presence.owners), key=lambda each: not each.is_guest)
    holders = {address: each.peer for each in remaining for address in each.addresses}
    for guest in (each for each in valid if each.is_guest):
        claimed = sorted(presence.connected.get(guest.peer, ()), key=lambda address: address not in guest.addresses)
        candidates = (list_forms(guest.peer, address) for address in (*claimed, *guest.addresses))
        free = (forms for forms in candidates if {holders.get(each, guest.peer) for each in forms} == {guest.peer})
        confirmed[guest.id] = guest._replace(addresses=next(free, ()))
    return confirmed
