"""The nftables rules of the flow cache. Functions raise NftError, OSError.

Checkpoints. The segments that keep conntrack up to date (fastdp/include/checkpoints.h) are dropped as soon as it has
seen them, so that they create no entry and meet no other rule. A copy that renews a lifetime must create no entry
either: after an operator has deleted one, the copy of an answer would make the denied requests pass as replies. The
same chain tags the packets that conntrack ignores. Policies judge each of those, so they earn only a short lifetime.

Helpers. A conntrack helper, such as that of FTP or SIP, must see every packet. While the host has rules that may assign
one, a chain changes the tc priority of such connections' packets, which keeps the flow cache from learning them.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path

from linux.netlink.conntrack import is_active
from linux.nft import expressions as nf
from linux.nft import readback
from linux.nft.own_tables import FLOW_CACHE
from linux.nft.ruleset import Family, Hook
from linux.nft.wire import NftSession
from weave_py.router.bridge.foreign_rules.model import Verdict
from weave_py.router.bridge.foreign_rules.nft_table import PARSER_ERRORS, LiveTable

TABLE = FLOW_CACHE.name
_CHECKPOINTS, _HELPERS = "checkpoints", "helpers"
# The chains run just after conntrack, and after the usual filters, one of which may assign a helper.
_HOOKS = {_CHECKPOINTS: (Hook.PREROUTING, -199), _HELPERS: (Hook.FORWARD, 200)}
_LEGACY_TABLES = tuple(Path("/proc/thread-self/net", name) for name in ("ip_tables_names", "ip6_tables_names"))
# FOR_CONNTRACK in fastdp/include/offload.h. The copies that renew lifetimes add a serial number outside the mask.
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
    ensure_chains({chain: rules for chain, rules in wanted.items() if rules or FLOW_CACHE.has_chain(chain)})


def ensure_chains(chains: Mapping[str, Sequence[nf.Expression]]) -> None:
    """Write these chains, and delete all others."""
    description = FLOW_CACHE.describe()
    for chain, rules in chains.items():
        description.add_chain(chain, *_HOOKS[chain])
        for rule in rules:
            description.add_rule(chain, rule)
    FLOW_CACHE.ensure(description)


def _may_assign_helpers() -> bool:
    """Return whether nftables, or the target CT in iptables' table `raw`, may give a connection a helper."""
    return (
        readback.has_ct_helpers()
        or any(map(_has_raw_targets, (Family.IP, Family.IP6)))
        or any(path.exists() and "raw" in path.read_text().split() for path in _LEGACY_TABLES)
    )


def _has_raw_targets(family: Family) -> bool:
    """Return whether a rule in iptables' `raw PREROUTING` may do anything but accept or drop."""
    if readback.find_chain("raw", "PREROUTING", family) is None:
        return False
    with NftSession() as session:
        try:
            rules = LiveTable(session, family, "raw").read_chain("PREROUTING")
        except PARSER_ERRORS:
            return True
    return any(rule.verdict not in (Verdict.ACCEPT, Verdict.DROP) for rule in rules)
