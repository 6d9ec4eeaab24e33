"""Keeps an nftables table equal to its description.

    table = Table("example")
    rules = table.describe()
    rules.add_chain("input", Hook.INPUT)
    rules.add_rule("input", in_interface("eth0"), drop())
    table.ensure(rules)

A start, a change, an upgrade and a repair are all the same step: compare, then write the differing objects in one
transaction. Nothing is written while nothing differs, since every transaction wakes the programs that watch the rules.
A chain that is still wanted keeps its hook, since removing any hook drops the packets that wait in every NFQUEUE.
"""

import contextlib
from collections.abc import Collection, Sequence
from typing import NamedTuple

from linux.nft import audit, readback
from linux.nft.audit import Difference, Kind, Repair
from linux.nft.ruleset import NEWCHAIN, Description, Family, Transaction
from linux.nft.wire import NftError, NftMessage, NftSession


class Table(NamedTuple):
    """A table of nftables.

    Methods block, and raise NftError or OSError. Without a session, they act in the calling thread's namespace.
    """

    name: str
    family: Family = Family.INET
    is_shared: bool = False  # several owners each describe some of its objects, and ignore the rest

    def __str__(self) -> str:
        return f"table {self.family.name.lower()} {self.name}"

    def describe(self, comment: str = "") -> Description:
        """Return an empty description, to which the caller adds its objects."""
        description = Description(self.name, self.family)
        description.ensure_table(comment)
        return description

    def exists(self, session: NftSession | None = None) -> bool:
        with _use_session(session) as channel:
            return readback.find_table(channel, self.name, self.family) is not None

    def has_chain(self, name: str) -> bool:
        return readback.find_chain(self.name, name, self.family) is not None

    def compare(self, description: Description, session: NftSession | None = None) -> list[Difference]:
        """Return how the kernel's table differs from a description."""
        with _use_session(session) as channel:
            return audit.compare_table(channel, self.name, self.family, description, is_shared=self.is_shared)

    def ensure(self, description: Description, session: NftSession | None = None) -> list[Difference]:
        """Make the table equal to a description, and return what differed."""
        with _use_session(session) as channel:
            differences = self.compare(description, channel)
            self.repair(description, differences, channel)
        return differences

    def repair(
        self, description: Description, differences: Sequence[Difference], session: NftSession | None = None
    ) -> None:
        """Write the differing objects, which must use no anonymous sets. Of two repairs, the greater is made."""
        if not differences:
            return
        with _use_session(session) as channel:
            self.wake(channel)
            try:
                channel.commit(self._build_repair(description, differences))
            except NftError:
                if self.is_shared or all(one.repair < Repair.REPLACE for one in differences):
                    raise
                # Another program may have added objects that cannot be deleted by name, such as anonymous ones.
                channel.commit([*self._build_removal(), *description.messages])

    def wake(self, session: NftSession) -> bool:
        """Clear the flag `dormant`, with which no packet passes the table. Return whether it was set."""
        found = readback.find_table(session, self.name, self.family)
        if found is None or not found.is_dormant:
            return False
        change = Transaction(self.name, self.family)
        change.wake_table()
        session.commit(change.messages)
        return True

    def remove(self, session: NftSession | None = None) -> bool:
        """Delete the whole table. Return whether it existed."""
        with _use_session(session) as channel:
            if existed := self.exists(channel):
                channel.commit(self._build_removal())
        return existed

    def _build_removal(self) -> list[NftMessage]:
        change = Transaction(self.name, self.family)
        change.delete_table()
        return change.messages

    def _build_repair(self, description: Description, differences: Collection[Difference]) -> list[NftMessage]:
        repairs = {(one.kind, one.name): one.repair for one in sorted(differences, key=lambda one: one.repair)}
        described = [(audit.identify_object(message), message) for message in description.messages]
        if Repair.REPLACE in repairs.values():
            # An object cannot be deleted while a rule refers to it.
            repairs = {key: Repair.REFILL for key, _ in described if key[0] is Kind.CHAIN} | repairs
        change = Transaction(self.name, self.family)
        # Rules refer to all other objects, and the elements of maps to chains and counters. Hence this order.
        for kind, selected, write in (
            (Kind.CHAIN, (Repair.REFILL, Repair.REPLACE, Repair.DELETE), change.flush_chain),
            (Kind.SET, (Repair.REFILL,), change.flush_set),
            (Kind.SET, (Repair.REPLACE, Repair.DELETE), change.delete_set),
            (Kind.CHAIN, (Repair.REPLACE, Repair.DELETE), change.delete_chain),
            (Kind.COUNTER, (Repair.DELETE,), change.delete_counter),
        ):
            for key, repair in repairs.items():
                if key[0] is kind and repair in selected:
                    write(key[1])
        for key, message in described:
            if key in repairs:
                change.messages.append(message)
                if message.kind == NEWCHAIN and repairs[key] is Repair.ADD:
                    # Another thread, or a reload of the ruleset, may have created the chain since the comparison.
                    change.flush_chain(key[1])
        return change.messages


def _use_session(session: NftSession | None) -> contextlib.AbstractContextManager[NftSession]:
    return NftSession() if session is None else contextlib.nullcontext(session)
