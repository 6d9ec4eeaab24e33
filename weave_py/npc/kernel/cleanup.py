"""Removes the tables that an ended weave-npc has left."""

import contextlib

from linux.nft.readback import list_tables
from linux.nft.ruleset import Family, Transaction
from weave_py.npc.kernel.borrowed_bridges import restore_bridges
from weave_py.npc.kernel.table import PolicyTable
from weave_py.npc.names.queue_table import QueueTable

# Only `weave_py.npc.standalone.gate` writes these.
GATE_TABLE, GATE_FAMILIES = "weave_npc_gate", (Family.INET, Family.BRIDGE)


def remove_gate() -> None:
    """Raises NftError."""
    for family in GATE_FAMILIES:
        if GATE_TABLE in list_tables(family):
            with Transaction(GATE_TABLE, family) as change:
                change.delete_table()


def remove_tables() -> bool:
    """Remove all tables, and return whether there were policy rules. Raises NftError, OSError."""
    remove_gate()
    restore_bridges()
    with contextlib.closing(PolicyTable()) as policies, contextlib.closing(QueueTable()) as names:
        names.remove()
        return policies.remove()
