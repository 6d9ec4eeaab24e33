"""The nftables rules that let conntrack follow the flow cache's connections. Functions raise NftError, OSError.

Timeouts. A rule gives each new connection on the bridge a timeout policy, so that the host's other connections keep
their short timeouts. An existing connection cannot get one. The IDs of those that are older than the rule are in a set,
and a second chain changes the tc priority of their packets, which keeps the flow cache from learning them. That chain
is deleted when they have ended.

Resets. Conntrack cannot verify the sequence number of a cached connection's reset, so it keeps the entry. Recent
kernels give it the timeout for unacknowledged data, which is now days. A rule marks such an entry, and the router
deletes the marked ones. A new connection with the same ports reuses the entry, so its SYN removes the mark.

Helpers. A conntrack helper, such as that of FTP or SIP, must see every packet. While the host has rules that may assign
one, a further chain keeps such connections out of the cache.

Each rule of the permanent chain begins with the TCP flags, which cost a fraction of any test of conntrack's state.
"""

import socket
import zlib
from collections.abc import Collection, Mapping
from ipaddress import ip_address
from pathlib import Path

from linux.netlink.conntrack import Conntrack
from linux.netlink.links import list_host_addresses
from linux.nft import expressions as nf
from linux.nft import readback
from linux.nft.elements import Key, Member
from linux.nft.ruleset import Family, Hook, Transaction
from linux.nft.wire import NftSession

TABLE = "weave_flow_cache"
_FORWARD, _OLDER, _HELPERS, _RESET_COUNTER = "forward", "older", "helpers", "resets"
TCP_CHAINS = (_FORWARD, _OLDER)
# After the usual filters, one of which may assign a helper.
_PRIORITY = 200
_LEGACY_TABLES = tuple(Path("/proc/thread-self/net", name) for name in ("ip_tables_names", "ip6_tables_names"))
_NEW = "new, gets "
_RESET_MARK = 0x7EA7DEAD
# An entry that lasts longer than this after a reset was not closed by it.
_LINGERING_MS = 120_000
# No qdisc has this handle, and pfifo_fast reads only the lowest bits, so the packets are queued as before.
_UNCACHED_PRIORITY = 0x7EA70000


def ensure_rules(bridge: str, timeouts: Mapping[str, int] | None) -> bool:
    """Write the rules unless they exist; with `timeouts`, also those for a policy. Return whether it wrote them.

    A first policy keeps all TCP connections out of the cache, until `review_older_connections` is called.
    """
    bridged = nf.in_interface(bridge) + nf.out_interface(bridge)
    opens = nf.tcp_flags(nf.TcpFlag.SYN, nf.TcpFlag.SYN | nf.TcpFlag.ACK) + bridged
    lingers = nf.tcp_flags(nf.TcpFlag.RST, nf.TcpFlag.RST) + bridged + nf.ct_expires_after(_LINGERING_MS)
    rules = {"reset, to be deleted": lingers + nf.set_ct_mark(_RESET_MARK) + nf.named_counter(_RESET_COUNTER)}
    unmark = nf.ct_mark(_RESET_MARK) + nf.set_ct_mark(0)
    # A policy cannot be changed, and deleting it would take it from its connections. So new values get a new one.
    policy = f"tcp_{zlib.crc32(repr(sorted((timeouts or {}).items())).encode()):08x}"
    if timeouts is None:
        rules["new"] = opens + unmark
    else:
        rules[_NEW + policy] = opens + nf.set_ct_timeouts(policy) + unmark
    comments = [rule.comment for rule in readback.list_rules(TABLE, _FORWARD)]
    if comments == list(rules):
        return False
    with Transaction(TABLE) as change:
        change.ensure_table()
        change.add_counter(_RESET_COUNTER)
        if timeouts is not None:
            change.add_tcp_timeouts(policy, timeouts)
            if not any(comment.startswith(_NEW) for comment in comments):
                _replace_chain(change, _OLDER, {"not cached": nf.protocol(socket.IPPROTO_TCP) + _build_veto(bridge)})
        _replace_chain(change, _FORWARD, rules)
    return True


def review_older_connections(bridge: str) -> None:
    """Restrict the chain of older connections to those that exist, and delete it if none does."""
    rules = readback.list_rules(TABLE, _OLDER)
    if not rules:
        return
    older = _list_forwarded_connections()
    for _, name in rules[0].sets:
        listed = {element.key for element in readback.list_elements(TABLE, name)}
        older &= listed
        if older and older == listed:
            return
    with Transaction(TABLE) as change:
        if older:
            # Unlike a named set of integers, this one can be loaded again from the output of `nft list ruleset`.
            members = change.add_anonymous_set(Key.INTEGER, map(Member, older))
            _replace_chain(change, _OLDER, {"not cached": nf.ct_id_in(members) + _build_veto(bridge)})
        else:
            change.delete_chain(_OLDER)


def exclude_helpers(bridge: str) -> None:
    """Create or delete the chain for connections with a helper. Its test costs time, and would turn conntrack on."""
    if not _may_assign_helpers():
        remove_rules([_HELPERS])
    elif not readback.list_rules(TABLE, _HELPERS):
        with Transaction(TABLE) as change:
            change.ensure_table()
            _replace_chain(change, _HELPERS, {"not cached": nf.ct_has_helper() + _build_veto(bridge)})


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


def count_resets() -> int:
    """Return how many resets have marked an entry."""
    with NftSession() as channel:
        return readback.read_counters(channel, TABLE).get(_RESET_COUNTER, (0, 0))[0]


def delete_reset_entries() -> None:
    with Conntrack() as conntrack:
        conntrack.delete_marked(_RESET_MARK)


def remove_rules(chains: Collection[str] = (*TCP_CHAINS, _HELPERS)) -> None:
    """Delete chains. The timeout policies stay, because connections that were cached need them."""
    with Transaction(TABLE) as change:
        for chain in readback.list_chains(TABLE) if TABLE in readback.list_tables() else ():
            if chain in chains:
                change.delete_chain(chain)


def remove_table() -> bool:
    """Delete the rules and the timeout policies. Return whether there were any."""
    if TABLE not in readback.list_tables():
        return False
    with Transaction(TABLE) as change:
        change.delete_table()
    return True


def _build_veto(bridge: str) -> nf.Expression:
    return nf.in_interface(bridge) + nf.out_interface(bridge) + nf.set_priority(_UNCACHED_PRIORITY)


def _replace_chain(change: Transaction, name: str, rules: Mapping[str, nf.Expression]) -> None:
    change.add_chain(name, Hook.FORWARD, _PRIORITY)
    change.flush_chain(name)
    for comment, expression in rules.items():
        change.add_rule(name, expression, comment=comment)


def _list_forwarded_connections() -> set[bytes]:
    """Return the IDs of the TCP entries of which this host is no endpoint."""
    own = {ip_address(address).packed for address in list_host_addresses()}
    with Conntrack() as conntrack:
        return {
            entry.ident
            for entry in conntrack.list_entries()
            if entry.original.protocol == socket.IPPROTO_TCP
            and own.isdisjoint((entry.original.source, entry.reply.source))
        }
