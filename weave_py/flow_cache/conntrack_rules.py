"""The nftables rules of the flow cache. Functions raise NftError, OSError.

Checkpoints. The segments that keep conntrack up to date (fastdp/include/connections.h) are dropped as soon as it has
seen them, so that they create no entry and meet no other rule. A copy that renews a lease must create no entry either:
after an operator has deleted one, the copy of an answer would make the denied requests pass as replies. The same
chain tags the packets that conntrack ignores. Policies judge each of those, so they earn only a short lease.

Helpers. A conntrack helper, such as that of FTP or SIP, must see every packet. While the host has rules that may assign
one, a chain changes the tc priority of such connections' packets, which keeps the flow cache from learning them.
"""

import socket
from collections.abc import Collection
from ipaddress import ip_address
from pathlib import Path

from linux.netlink.conntrack import Conntrack, is_active
from linux.netlink.links import list_host_addresses
from linux.nft import expressions as nf
from linux.nft import readback
from linux.nft.ruleset import Family, Hook, Transaction
from weave_py.bridge.foreign_rules import index

TABLE = "weave_flow_cache"
_CHECKPOINTS, _HELPERS = "checkpoints", "helpers"
# The chain with which weave_py 0.2.0 cached TCP.
_OLDER_CHAIN = "forward"
# Just after conntrack, and after the usual filters, one of which may assign a helper.
_HOOKS = {_CHECKPOINTS: (Hook.PREROUTING, -199), _HELPERS: (Hook.FORWARD, 200)}
_LEGACY_TABLES = tuple(Path("/proc/thread-self/net", name) for name in ("ip_tables_names", "ip6_tables_names"))
# FOR_CONNTRACK in fastdp/include/offload.h. The copies that renew leases add a serial number outside the mask.
_CHECKPOINT_PRIORITY, _COPY_MASK = 0x7E500000, 0xFFF00000
# TRACED and UNTRACKED in the same file.
_TRACED_PRIORITY, _TRACED_MASK, _UNTRACKED_BIT = 0x7E400000, 0xFFE00000, 0x00080000
# No qdisc has this handle, and pfifo_fast reads only the lowest bits, so the packets are queued as before.
_UNCACHED_PRIORITY = 0x7EA70000


def ensure_rules(bridge: str, *, follows_tcp: bool) -> None:
    """Create the chains that a bridge with br_netfilter needs now, and empty the others.

    Deleting one would drop the packets that wait in any NFQUEUE, such as the DNS responses that weave-npc holds.
    """
    wanted: dict[str, list[nf.Expression]] = {chain: [] for chain in _HOOKS}
    # Any test of conntrack's state would turn conntrack on.
    if follows_tcp or is_active():
        creates_entry = nf.priority(_CHECKPOINT_PRIORITY, _COPY_MASK) + nf.ct_is_unconfirmed()
        # Most packets, and among them the host's own, leave at the first rule.
        wanted[_CHECKPOINTS] = [nf.priority(0) + nf.accept()]
        wanted[_CHECKPOINTS] += [match + nf.drop() for match in (nf.priority(_CHECKPOINT_PRIORITY), creates_entry)]
    if follows_tcp:
        is_untracked = nf.priority(_TRACED_PRIORITY, _TRACED_MASK) + nf.ct_state(nf.ConntrackState.UNTRACKED)
        wanted[_CHECKPOINTS].append(is_untracked + nf.add_priority_bits(_UNTRACKED_BIT))
    if _may_assign_helpers():
        has_helper = nf.ct_has_helper() + nf.in_interface(bridge) + nf.out_interface(bridge)
        wanted[_HELPERS] = [has_helper + nf.set_priority(_UNCACHED_PRIORITY)]
    remove_rules(keep=wanted)
    for chain, rules in wanted.items():
        if len(readback.list_rules(TABLE, chain)) != len(rules):
            with Transaction(TABLE) as change:
                change.ensure_table()
                change.add_chain(chain, *_HOOKS[chain])
                change.flush_chain(chain)
                for rule in rules:
                    change.add_rule(chain, rule)


def _may_assign_helpers() -> bool:
    """Return whether nftables, or the target CT in iptables' table `raw`, may give a connection a helper."""
    raw_rules = (
        rule for family in (Family.IP, Family.IP6) for rule in readback.list_rules("raw", "PREROUTING", family)
    )
    return (
        readback.has_ct_helpers()
        or any(rule.verdict not in ("accept", "drop") for rule in raw_rules)
        or any(path.exists() and "raw" in path.read_text().split() for path in _LEGACY_TABLES)
    )


def remove_rules(keep: Collection[str] = ()) -> None:
    """Delete chains. The timeout policies of weave_py 0.2.0 stay, because the connections that it cached need them."""
    chains = set(index.list_chains(TABLE) if TABLE in readback.list_tables() else ()) - set(keep)
    if _OLDER_CHAIN in chains:
        _release_older_connections()
    with Transaction(TABLE) as change:
        for chain in chains:
            change.delete_chain(chain)


def _release_older_connections() -> None:
    """Let resets close the entries that 0.2.0 has left with outdated sequence numbers. Its chain saw to that so far."""
    own = {ip_address(address).packed for address in list_host_addresses()}
    with Conntrack() as conntrack:
        for entry in conntrack.list_entries():
            is_forwarded = own.isdisjoint((entry.original.source, entry.reply.source))
            if entry.original.protocol == socket.IPPROTO_TCP and is_forwarded:
                conntrack.forget_acknowledgements(entry)


def remove_table() -> bool:
    """Delete the table. Return whether there was one."""
    if TABLE not in readback.list_tables():
        return False
    with Transaction(TABLE) as change:
        change.delete_table()
    return True
