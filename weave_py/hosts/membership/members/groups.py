"""The groups of members, which share one namespace with the hosts. Sans-IO."""

from collections.abc import Collection, Container, Iterable

from weave_py.hosts.membership.document import GUESTS, Members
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
    changed = (each for each in valid if each.name in names and each.groups != groups)
    # The time orders two changes if a restored authority made the second without knowing the first.
    return members | {each.id: each._replace(groups=groups, regrouped=max(each.regrouped + 1, now)) for each in changed}
