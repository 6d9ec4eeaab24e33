"""Recognises our nftables tables."""

from linux.nft.ruleset import Family

# The flow cache does not examine these tables, so their rules must be written for it.
OWN_TABLES = frozenset((
    "weave", "weave_esp", "weave_flow_cache", "weave_npc", "weave_npc_ended", "weave_npc_names", "weave_npc_stand_in",
    "weave_gateway",
))  # fmt: skip


def is_own_table(family: int, name: str) -> bool:
    return name in OWN_TABLES if family == Family.INET else family == Family.BRIDGE and name in ("weave", "weave_npc")
