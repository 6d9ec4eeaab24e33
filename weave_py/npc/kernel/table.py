"""Writes, changes and reads the nftables table of network policy.

Every packet meets either the old or the new rules. A change is therefore made in steps that leave no gap, and while the
whole table is replaced, a second one (the stand-in) is in force. Tables stay when weave-npc ends, a stand-in, too.
Methods block (less than a millisecond for a change of a few elements). Call them from one thread at a time; they act on
the namespace of the thread that created the object.
"""

from collections.abc import Collection

from linux.nft import audit
from linux.nft.events import Events
from linux.nft.grace import wait_for_packets
from linux.nft.readback import counters, tables
from linux.nft.ruleset import Transaction
from linux.nft.wire import Channel, NftError
from weave_py.npc.compiler import nft_rules as rules
from weave_py.npc.compiler.plan import POLICY, STAND_IN, TABLE, Change, Plan
from weave_py.npc.kernel import flows

# If the kernel refuses more objects than this, the whole table is refused.
_MAX_REFUSED = 20


class Table:
    """The table `inet weave_npc`.

    `refused`: objects of the current plan that the kernel refused, with its error text.
    """

    name = TABLE

    def __init__(self) -> None:
        """Raises OSError."""
        self._channel = Channel()
        # Counters are read at any time, also while a thread writes.
        self._figures = Channel()
        self.events = Events(self._channel.port)
        self.refused: dict[str, str] = {}

    def close(self) -> None:
        """Close the connection to the kernel; the table stays."""
        self.events.close()
        self._channel.close()
        self._figures.close()

    def exists(self) -> bool:
        """Whether there is a table, possibly of an earlier run. Raises NftError."""
        return TABLE in self._present()

    def replace(self, wanted: Plan) -> None:
        """Write the whole table, without objects that the kernel refuses; their pods stay isolated.

        Raises NftError if the rest is refused, too; the old table then stays.
        """
        present = self._present()
        stands_in = STAND_IN in present
        if TABLE in present and not stands_in:
            self._write(wanted, STAND_IN)
            self._retire(TABLE)
            stands_in = True
        self._write(wanted, TABLE)
        if stands_in:
            self._retire(STAND_IN)
            self._delete(STAND_IN)

    def _write(self, wanted: Plan, table: str) -> None:
        counted = counters(self._channel, TABLE)
        refused: dict[str, str] = {}
        while True:
            try:
                self._channel.commit(rules.full_table(wanted, counted, refused, table).messages)
            except NftError as error:
                if not _can_go(error.name, wanted, refused) or len(refused) >= _MAX_REFUSED:
                    raise
                refused[error.name] = str(error)
                continue
            self.refused = refused
            return

    def _retire(self, table: str) -> None:
        """Wait until no packet is judged by this table any more, since the stand-in is in force."""
        wait_for_packets()
        change = Transaction(table)
        change.flush_table()
        self._channel.commit(change.messages)
        wait_for_packets()

    def _present(self) -> tuple[str, ...]:
        return tables(channel=self._channel)

    def _delete(self, table: str) -> None:
        change = Transaction(table)
        change.delete_table()
        self._channel.commit(change.messages)

    def apply(self, change: Change, after: Plan) -> None:
        """Apply a change to the plan that is in the kernel. After an NftError the whole table must be written."""
        for step in rules.incremental(change, after):
            self._channel.commit(step.messages)

    def audit(self, wanted: Plan) -> list[str]:
        """The objects that differ from the plan; empty if none. Raises NftError."""
        meant = audit.intended(rules.full_table(wanted, None, self.refused).messages)
        left = [f"table {STAND_IN}: left over"] if STAND_IN in self._present() else []
        return left + audit.differences(meant, audit.read(self._channel, TABLE))

    def counters(self) -> dict[str, tuple[int, int]]:
        """Packets and bytes of each counter; empty without a table. Fast enough for the event loop. Raises NftError."""
        return counters(self._figures, TABLE)

    def remove(self) -> bool:
        """Remove all tables of network policy; returns whether there were any. Raises NftError."""
        present = self.exists()
        for name in (STAND_IN, TABLE, flows.TABLE):
            self._delete(name)
        self.refused = {}
        return present


def _can_go(name: str, wanted: Plan, refused: Collection[str]) -> bool:
    """Whether a table without this object still isolates: base chains and classes must be complete."""
    if name in refused:
        return False
    chain = wanted.chains.get(name)
    return name in wanted.sets or (chain is not None and name.startswith(POLICY))
