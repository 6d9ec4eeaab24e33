"""The status of allocation: the report's `IPAM` object, metrics, and reasons why operations wait.

Field names are those of 2.8; our additions follow at the end.
"""

import math
from functools import lru_cache
from typing import Any

from mesh.base.names import PeerName, format_peer_name
from weave_py.ipam.allocator import Allocator
from weave_py.ipam.operations import Allocate, Claim, Operation
from weave_py.ipam.ranges import Range, Subnet
from weave_py.ipam.ring import Ring


def report(allocator: Allocator, default_subnet: Subnet) -> dict[str, Any]:
    """The report's `IPAM` object."""
    ledger = allocator.ledger
    entries = [
        {
            "Token": token,
            "Size": size,
            "Peer": name,
            "Nickname": allocator.nicknames.of(peer),
            "IsKnownPeer": allocator.is_known(peer),
            "Version": version,
        }
        for token, size, name, peer, version in _owners(ledger.ring)
    ]
    paxos = allocator.bootstrap.paxos
    waiting = {
        "Elector": allocator.bootstrap.elector,
        "KnownNodes": len(paxos.knows),
        "Quorum": paxos.quorum,
        "Patience": math.ceil(allocator.bootstrap.patience()),
    }
    operations: list[Claim | Allocate] = [*allocator.claims, *allocator.allocates]
    return {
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
        "PendingAllocates": [f"{each.ident} {each.subnet}" for each in allocator.allocates] or None,
        "Waiting": [{"Ident": each.ident, "Reason": reason(allocator, each)} for each in operations] or None,
        "Disputes": [ledger.explain(dispute) for dispute in ledger.disputes()] or None,
        "Unreachable": [
            {"Peer": format_peer_name(peer), "Nickname": allocator.nicknames.of(peer), "Seconds": round(seconds)}
            for peer, seconds in allocator.unreachable.rows()
        ]
        or None,
        "Orphans": allocator.orphans or None,
        "ShuttingDown": allocator.shutting_down,
    }


# An idle router reads the same ring several times a minute.
@lru_cache(maxsize=2)
def _owners(ring: Ring) -> tuple[tuple[str, int, str, PeerName, int], ...]:
    """Of each range: its first address, size, owner's name as text and number, and version."""
    text = ring.universe.address
    return tuple(
        (str(text(span.start)), span.size, format_peer_name(entry.peer), entry.peer, entry.version)
        for entry, span in ring.divided()
    )


def figures(allocator: Allocator) -> dict[str, float]:
    """Metrics by name; addresses are counts, percentages refer to the whole range."""
    ledger = allocator.ledger
    unreachable = [
        (entry.peer, span.size) for entry, span in ledger.ring.divided() if not allocator.is_known(entry.peer)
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
        "weave_ipam_orphans": len(allocator.orphans),
        "weave_ipam_ring_entries": len(ledger.ring.entries),
    }


def reason(allocator: Allocator, operation: Operation) -> str:
    """Why an operation waits, and what would help, in one line."""
    if not allocator.ledger.ring:
        return _without_ring(allocator)
    if isinstance(operation, Allocate):
        return _without_address(allocator, operation.subnet)
    if isinstance(operation, Claim):
        owner = allocator.ledger.ring.owner(int(operation.cidr.addr))
        return f"{operation.cidr} is owned by {_peer(allocator, owner)}, which was asked for it"
    return "the change is being stored"


def _without_ring(allocator: Allocator) -> str:
    if not allocator.bootstrap.elector:
        return "no ring yet: this router is an observer, and has not received the ring from a peer"
    patience = math.ceil(allocator.bootstrap.patience())
    if patience:
        return f"no ring yet: waiting {patience} s more for the given peers before this router creates one alone"
    paxos = allocator.bootstrap.paxos
    return (
        f"no ring yet: {paxos.quorum} peers must agree and {len(paxos.knows)} are known;"
        " connect more of them, or start with another --ipalloc-init"
    )


def _without_address(allocator: Allocator, subnet: Subnet) -> str:
    ring, bounds = allocator.ledger.ring, subnet.range
    owners = {entry.peer for entry, span in ring.divided() if span.clip(bounds).size} - {allocator.ourself}
    asked = allocator.requests.asked(bounds)
    if asked is not None:
        return f"no free address in {subnet} here; waiting for some from {_peer(allocator, asked)}"
    gone = {peer for peer in owners if not allocator.is_known(peer)}
    names = ", ".join(_peer(allocator, peer) for peer in sorted(gone))
    remedy = f"; {names} cannot be reached: 'weave rmpeer' if dead for good" if gone else ""
    withheld = _withheld(allocator, bounds)
    if withheld:
        remedy += f"; {withheld} addresses are disputed: see 'weave report'"
    others = f"{len(owners)} other peers own parts of it, without free addresses"
    return f"no free address in {subnet}: {others if owners else 'this router owns all of it'}{remedy}"


def _withheld(allocator: Allocator, bounds: Range) -> int:
    return allocator.ledger.space.withheld.count(bounds)


def _peer(allocator: Allocator, name: PeerName) -> str:
    return allocator.nicknames.text([name])
