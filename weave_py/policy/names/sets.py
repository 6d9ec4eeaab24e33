"""Writes learned addresses into the sets of the policy table. The methods block, and raise NftError.

weave-npc creates and deletes the sets, at any time. So a refused change is no fault: the sets are then read, and
brought up to date by their difference.
"""

import errno
from collections.abc import Collection, Iterable

from linux.nft.elements import Key, SetMember
from linux.nft.readback import Element, list_elements, list_sets
from linux.nft.ruleset import Transaction
from linux.nft.wire import NftError, NftSession
from weave_py.policy.names.addresses import LearnedAddresses, parse_comment
from weave_py.policy.names.patterns import (
    SET_PREFIXES,
    get_address_size,
    is_name_set,
    list_covering_patterns,
    make_set_name,
)

POLICY_TABLE = "weave_npc"
ADDRESS_KEYS = {4: Key.IPV4, 16: Key.IPV6}


def list_name_sets(channel: NftSession) -> set[str]:
    return set(filter(is_name_set, list_sets(channel, POLICY_TABLE)))


def read_set(channel: NftSession, set_name: str) -> tuple[Element, ...]:
    return list_elements(POLICY_TABLE, set_name, channel=channel)


def read_covered_members(channel: NftSession, patterns: Collection[str]) -> dict[str, list[SetMember]]:
    """Return the first elements for the sets of new patterns: the learned addresses whose names they cover."""
    members: dict[str, dict[bytes, SetMember]] = {}
    for set_name in list_name_sets(channel) if patterns else ():
        for element in read_set(channel, set_name):
            for pattern in list_covering_patterns(parse_comment(element.comment)[1]):
                if pattern in patterns:
                    new_set = members.setdefault(make_set_name(pattern, len(element.key)), {})
                    new_set[element.key] = SetMember(element.key, comment=element.comment)
    return {set_name: list(by_address.values()) for set_name, by_address in members.items()}


class SetWriter:
    def __init__(self, learned: LearnedAddresses) -> None:
        # An addition denies nothing, and must neither empty the flow cache nor start an audit.
        self._channel = NftSession(unwatched=True)
        self._learned = learned
        self._patterns: set[str] = set()

    def select_sets(self, patterns: Collection[str] | None, now: float) -> None:
        """Learn for these patterns from now on; with None, also for the kernel's sets. New sets keep their elements."""
        known = set(self._learned.set_names)
        wanted = {make_set_name(pattern, size) for pattern in patterns or () for size in SET_PREFIXES}
        selected = known | list_name_sets(self._channel) if patterns is None else wanted
        for set_name in selected - known:
            elements = read_set(self._channel, set_name)
            self._learned.add_set(set_name, ((element.key, element.comment) for element in elements), now)
        # weave-npc has filled new sets from the kernel, which lacks further names and the latest and retired addresses.
        if patterns is not None:
            if new_patterns := set(patterns) - self._patterns:
                self._learned.inherit_addresses(new_patterns, now)
            self._patterns = set(patterns)
        for set_name in known - selected:
            self._learned.remove_set(set_name)
        self.write_changes()

    def write_changes(self) -> None:
        """Write all changes in one transaction."""
        changes = self._learned.take_changes()
        transaction = Transaction(POLICY_TABLE)
        for set_name, addresses in changes.items():
            current = self._learned.list_addresses(set_name)
            removed = [address for address, was_present in addresses.items() if was_present]
            self._edit_set(transaction, set_name, removed, (address for address in addresses if address in current))
        try:
            self._channel.commit(transaction.messages)
        except NftError:
            for set_name in changes:
                self.repair_set(set_name)

    def repair_set(self, set_name: str) -> None:
        """Make a set equal to the learned addresses, unless it is missing. No change may be waiting to be written."""
        present = {element.key for element in read_set(self._channel, set_name)}
        wanted = set(self._learned.list_addresses(set_name))
        transaction = Transaction(POLICY_TABLE)
        self._edit_set(transaction, set_name, present - wanted, wanted - present)
        try:
            self._channel.commit(transaction.messages)
        except NftError as error:
            if error.errno != errno.ENOENT:
                raise

    def _edit_set(
        self, transaction: Transaction, set_name: str, removed: Iterable[bytes], added: Iterable[bytes]
    ) -> None:
        key = ADDRESS_KEYS[get_address_size(set_name)]
        transaction.delete_members(set_name, key, map(SetMember, removed))
        members = (SetMember(address, comment=self._learned.format_comment(set_name, address)) for address in added)
        transaction.add_members(set_name, key, members)
