"""Remembers the bridges of other plugins on which weave-npc has turned on br_netfilter, so that a removal undoes that.

The record is an empty chain with the bridge's name. Like the option, it outlasts the process and ends with a reboot.
"""

from pathlib import Path

from linux.netlink.rtnetlink import Rtnetlink
from linux.nft.readback import list_base_chains, list_chains
from linux.nft.ruleset import ChainPolicy, Family, Hook, Transaction
from linux.nft.table import Table

_TABLE = "weave_npc_borrowed"
_SYSCTL = Path("/proc/sys/net/bridge/bridge-nf-call-iptables")


def record_bridge(name: str, borrowed: set[str]) -> None:
    """Call this before br_netfilter is turned on. Raises NftError, OSError.

    `borrowed` is the caller's copy of the record, which restores it after `nft flush ruleset`.
    """
    borrowed.update(recorded := list_chains(_TABLE, Family.BRIDGE))
    with Rtnetlink() as host:
        if (link := host.get_link(name)) and link.kind == "bridge" and not any(host.get_netfilter_options(link.index)):
            borrowed.add(name)
    if name in borrowed and name not in recorded:
        with Transaction(_TABLE, Family.BRIDGE) as change:
            change.ensure_table("bridges whose nf_call_iptables was 0 before weave-npc")
            change.add_chain(name)


def restore_bridges() -> None:
    """Raises NftError, OSError."""
    if names := list_chains(_TABLE, Family.BRIDGE):
        with Rtnetlink() as host:
            for link in filter(None, map(host.get_link, names)):
                host.disable_netfilter(link.index)
        Table(_TABLE, Family.BRIDGE).remove()


def list_dropping_chains() -> list[str]:
    """Name the chains with a drop policy that bridged packets meet only because of us. Raises NftError, OSError."""
    if not (list_chains(_TABLE, Family.BRIDGE) and _SYSCTL.exists()) or _SYSCTL.read_text().strip() == "1":
        return []
    dropping = (one for one in list_base_chains(Hook.FORWARD) if one.policy is ChainPolicy.DROP)
    return [f"chain {one.family.name.lower()} {one.table} {one.name}" for one in dropping]
