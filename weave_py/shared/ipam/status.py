"""The status of allocation: the report's `IPAM` object, metrics, and the reasons why operations wait.

The report's field names are those of Weave Net 2.8; our additions follow at the end.
"""

import math
from collections import Counter
from functools import lru_cache
from typing import TYPE_CHECKING

from mesh.base.names import PeerName, format_peer_name
from weave_py.shared.ipam.allocator import Allocator
from weave_py.shared.ipam.interfaces import RING_REMEDY
from weave_py.shared.ipam.operations import Allocate, Claim, Operation
from weave_py.shared.ipam.ranges import Subnet
from weave_py.shared.ipam.ring import Ring

if TYPE_CHECKING:
    from weave_py.shared.ipam.report_types import IpamReport, PaxosReport, RingEntry

# Addresses are plentiful while reachable hosts have this many free ones, or this share of a small subnet.
_PLENTIFUL_ADDRESSES, _PLENTIFUL_SHARE = 4096, 0.25
# A request that waits names this many absent owners, those with the most addresses.
_NAMED_OWNERS = 3


def build_report(allocator: Allocator, default_subnet: Subnet) -> IpamReport:
    """The report's `IPAM` object."""
    ledger = allocator.ledger
    entries: list[RingEntry] = [
        {
            "Token": token,
            "Size": size,
            "Peer": name,
            "Nickname": allocator.nicknames.get(peer),
            "IsKnownPeer": allocator.is_known(peer),
            "Version": version,
        }
        for token, size, name, peer, version in _list_ranges(ledger.ring)
    ]
    paxos = allocator.bootstrap.paxos
    waiting: PaxosReport = {
        "Elector": allocator.bootstrap.elector,
        "KnownNodes": len(paxos.list_electors()),
        "Quorum": paxos.quorum,
        "Patience": math.ceil(allocator.bootstrap.remaining_wait()),
    }
    operations: list[Claim | Allocate] = [*allocator.claims, *allocator.allocates]
    report: IpamReport = {
        "Paxos": waiting if allocator.bootstrap.waiting else None,
        "Range": str(ledger.universe),
        "RangeNumIPs": ledger.universe.size,
        "ActiveIPs": len(ledger.space.used),
        "DefaultSubnet": str(default_subnet),
        "Entries": entries or None,
        "PendingClaims": [
            {"Ident": claim.ident, "CIDR": {"Addr": str(claim.cidr.addr), "PrefixLen": claim.cidr.prefix_len}}
            for claim in allocator.claims
        ]
        or None,
        "PendingAllocates": [f"{request.ident} {request.subnet}" for request in allocator.allocates] or None,
        "Waiting": [{"Ident": request.ident, "Reason": explain_wait(allocator, request)} for request in operations]
        or None,
        "Disputes": [ledger.explain(dispute) for dispute in ledger.disputes()] or None,
        "Unreachable": [
            {"Peer": format_peer_name(peer), "Nickname": allocator.nicknames.get(peer), "Seconds": round(seconds)}
            for peer, seconds in allocator.unreachable.list_absences()
        ]
        or None,
        "Plentiful": _has_plentiful_addresses(allocator, default_subnet),
        "Orphans": allocator.list_orphans() or None,
        "ShuttingDown": allocator.shutting_down,
    }
    # A peer that has joined with our ring need not send it, since the digests are equal.
    refused = allocator.refused_rings.list_errors()
    if errors := {peer: error for peer, error in refused.items() if not allocator.is_known(peer)}:
        report["RefusedRings"] = {format_peer_name(peer): error for peer, error in errors.items()}
    return report


# The result is cached, since an idle router reports the same ring several times a minute.
@lru_cache(maxsize=2)
def _list_ranges(ring: Ring) -> tuple[tuple[str, int, str, PeerName, int], ...]:
    """The first address, size, owner's name (as text and as a number) and version of each range."""
    text = ring.universe.address
    return tuple(
        (str(text(span.start)), span.size, format_peer_name(entry.peer), entry.peer, entry.version)
        for entry, span in ring.iter_ranges()
    )


def collect_metrics(allocator: Allocator) -> dict[str, float]:
    """The metrics by name. Percentages refer to the whole range."""
    ledger = allocator.ledger
    unreachable = [
        (entry.peer, span.size) for entry, span in ledger.ring.iter_ranges() if not allocator.is_known(entry.peer)
    ]
    return {
        "weave_ips": len(ledger.space.used),
        "weave_max_ips": ledger.universe.size,
        "weave_ipam_unreachable_count": len({peer for peer, _ in unreachable}),
        "weave_ipam_unreachable_percentage": 100 * sum(size for _, size in unreachable) / ledger.universe.size,
        "weave_ipam_pending_allocates": len(allocator.allocates),
        "weave_ipam_pending_claims": len(allocator.claims),
        "weave_ipam_disputes": len(ledger.disputes()),
        "weave_ipam_withheld_ips": ledger.space.withheld.size,
        "weave_ipam_orphans": len(allocator.list_orphans()),
        "weave_ipam_ring_entries": len(ledger.ring.entries),
    }


def count_free_addresses(allocator: Allocator, subnet: Subnet, enough: float = math.inf) -> tuple[int, int]:
    """The free addresses of a subnet here and at reachable peers, and those at unreachable ones.

    The counts of peers are their hints in the ring, which are upper bounds if the subnet is smaller than the range.
    Counting ends when `enough` are reachable, so that most routers need not visit the ring.
    """
    ledger = allocator.ledger
    reachable, unreachable = ledger.space.free.count(subnet.hosts), 0
    for index, entry in enumerate(ledger.ring.entries):
        if reachable >= enough:
            break
        if entry.peer != allocator.ourself:
            spans = ledger.ring.spans(index)
            # A hint includes the range's first and last address, which are never allocated.
            reserved = sum(span.size - span.clip(ledger.universe.hosts).size for span in spans)
            free = max(0, min(entry.free - reserved, sum(span.clip(subnet.hosts).size for span in spans)))
            if allocator.is_known(entry.peer):
                reachable += free
            else:
                unreachable += free
    return reachable, unreachable


def _has_plentiful_addresses(allocator: Allocator, subnet: Subnet) -> bool:
    wanted = min(_PLENTIFUL_ADDRESSES, _PLENTIFUL_SHARE * subnet.hosts.size)
    return count_free_addresses(allocator, subnet, wanted)[0] >= wanted


def explain_wait(allocator: Allocator, operation: Operation) -> str:
    """Explain in one line why an operation waits, and what would help."""
    if not allocator.ledger.ring or allocator.ledger.is_outdated:
        return explain_missing_ring(allocator)
    if isinstance(operation, Allocate) and allocator.ledger.awaits_bindings:
        return "the router has just started, and is learning which addresses other hosts use: try again"
    if isinstance(operation, Allocate):
        return _explain_missing_address(allocator, operation.subnet)
    if isinstance(operation, Claim):
        owner = allocator.ledger.ring.owner(int(operation.cidr.addr))
        return f"{operation.cidr} is owned by {allocator.nicknames.format_peers([owner])}, which was asked for it"
    return "the change is being stored"


def explain_missing_ring(allocator: Allocator) -> str:
    """Explain in one line why there is no ring yet, and what would help."""
    cause, remaining_wait = allocator.explain_unreached(), math.ceil(allocator.bootstrap.remaining_wait())
    if allocator.ledger.is_outdated:
        return f"this host's ring is from a backup: {cause or RING_REMEDY}"
    if allocator.bootstrap.awaits_ring:
        return f"no ring yet: {cause or RING_REMEDY}"
    if not allocator.bootstrap.elector:
        return f"no ring yet: {cause or 'this router is an observer, and has not received the ring from a peer'}"
    if remaining_wait and allocator.bootstrap.expects_peers:
        remedy = cause or "'weave connect' one of them"
        return f"no ring yet: waiting {remaining_wait} s more for peers that may have it; {remedy}"
    if remaining_wait:
        text = f"no ring yet: waiting {remaining_wait} s more for the given peers before this router creates one alone"
        return f"{text}; {cause}" if cause else text
    # The advice below would create a second ring beside that of the peer.
    if cause:
        return f"no ring yet: {cause}"
    paxos = allocator.bootstrap.paxos
    return (
        f"no ring yet: {paxos.quorum} peers must agree and {len(paxos.list_electors())} are known;"
        " connect more of them, or start with another --ipalloc-init"
    )


def _explain_missing_address(allocator: Allocator, subnet: Subnet) -> str:
    ring, bounds = allocator.ledger.ring, subnet.range
    owners: Counter[PeerName] = Counter()
    for entry, span in ring.iter_ranges():
        if entry.peer != allocator.ourself and (size := span.clip(bounds).size):
            owners[entry.peer] += size
    format_peers = allocator.nicknames.format_peers
    asked = allocator.requests.outstanding_peer(bounds)
    if asked is not None:
        return f"no free address in {subnet} here; waiting for some from {format_peers([asked])}"
    absent = [peer for peer, _ in owners.most_common() if not allocator.is_known(peer)]
    names = ", ".join(format_peers([peer]) for peer in absent[:_NAMED_OWNERS])
    if len(absent) > _NAMED_OWNERS:
        names += f" and {len(absent) - _NAMED_OWNERS} more"
    advice = "'weave rmpeer' if dead for good" if allocator.has_peers else "this host has no link: see 'weave doctor'"
    remedy = f"; {names} cannot be reached: {advice}" if names else ""
    if names and (cause := allocator.explain_unreached()):
        remedy += f"; {cause}"
    withheld = allocator.ledger.space.withheld.count(bounds)
    if withheld:
        remedy += f"; {withheld} addresses are disputed: see 'weave report'"
    others = f"{len(owners)} other peers own parts of it, without free addresses"
    return f"no free address in {subnet}: {others if owners else 'this router owns all of it'}{remedy}"
