"""Recognises and wakes our nftables tables. A dormant one filters nothing, yet passes the check of its rules."""

from linux.nft import readback
from linux.nft.ruleset import Family, Transaction

# The flow cache does not examine these tables, so their rules must be written for it.
OWN_TABLES = frozenset((
    "weave", "weave_esp", "weave_flow_cache", "weave_npc", "weave_npc_ended", "weave_npc_names", "weave_npc_stand_in",
    "weave_gateway", "weave_http_hairpin",
))  # fmt: skip


def is_own_table(family: int, name: str) -> bool:
    return name in OWN_TABLES if family == Family.INET else family == Family.BRIDGE and name in ("weave", "weave_npc")


def wake_own_tables() -> tuple[str, ...]:
    """Clear the flag `dormant`, and return the names of the tables that had it. Raises NftError, OSError."""
    woken = []
    for table in readback.list_all_tables():
        if table.is_dormant and is_own_table(table.family, table.name):
            with Transaction(table.name, family := Family(table.family)) as change:
                change.wake_table()
            woken.append(f"table {family.name.lower()} {table.name}")
    return tuple(woken)
