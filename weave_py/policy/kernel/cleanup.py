"""Removes the tables that an ended weave-npc has left."""

import contextlib

from linux.nft.own_tables import POLICY_NAMES
from linux.nft.ruleset import Family
from linux.nft.table import Table
from weave_py.policy.kernel.borrowed_bridges import restore_bridges
from weave_py.policy.kernel.table import PolicyTable

# Only `weave_py.policy.standalone.gate` writes these tables.
GATE_TABLE = "weave_npc_gate"
GATES = Table(GATE_TABLE), Table(GATE_TABLE, Family.BRIDGE)


def remove_tables() -> bool:
    """Remove all tables, and return whether there were policy rules. Raises NftError, OSError."""
    for gate in GATES:
        gate.remove()
    restore_bridges()
    return remove_policy_tables()


def remove_policy_tables() -> bool:
    """Remove the tables of policies and of DNS names, and return whether there were policy rules. Raises NftError."""
    with contextlib.closing(PolicyTable()) as policies:
        had_rules = policies.remove()
    POLICY_NAMES.remove()
    return had_rules
