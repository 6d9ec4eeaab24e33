"""Wakes our nftables tables. A dormant one filters nothing, but keeps the rules by which its owner checks it."""

from linux.nft import readback
from linux.nft.ruleset import Family, Transaction
from weave_py.bridge.firewall.own_tables import is_own_table


def wake_own_tables() -> tuple[str, ...]:
    """Clear the flag `dormant`, and return the names of the tables that had it. Raises NftError, OSError."""
    woken = []
    for family in (Family.INET, Family.BRIDGE):
        for name in readback.list_tables(family):
            if is_own_table(family, name) and readback.is_dormant(name, family):
                with Transaction(name, family) as change:
                    change.wake_table()
                woken.append(f"table {family.name.lower()} {name}")
    return tuple(woken)
