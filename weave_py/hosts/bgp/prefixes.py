"""Computes the prefixes that a host announces, so that routers send each address to the host that owns it. Sans-IO.

Routers choose the longest matching prefix. A block therefore goes to the host that owns most of it, and longer prefixes
of other hosts are the exceptions: an address that moves costs one prefix, where an exact cover of the two parts of its
old range takes up to one for each bit.

A host's prefixes always cover all of its own addresses. While hosts have different rings, a packet may thus arrive at
the wrong host, from which the overlay carries it, but it always has a route.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from ipaddress import IPv4Interface, IPv4Network, IPv6Network
from typing import TYPE_CHECKING

from mesh.base.names import PeerName
from weave_py.shared.ipam.inet6 import Families
from weave_py.shared.ipam.ranges import Range

if TYPE_CHECKING:
    from weave_py.shared.ipam.ring import Ring

_ADDRESS_BITS = 32
# Ranges are divided by halving. With a threshold of one half, a single address that moves would often tip the balance.
_MAJORITY = 2 / 3
_OwnedRange = tuple[PeerName, Range]


def compute_prefixes(ring: Ring, peer: PeerName, families: Families) -> list[IPv4Network | IPv6Network]:
    """Return a peer's prefixes in the address families of containers."""
    owned = [(entry.peer, span) for entry, span in ring.iter_ranges()]
    blocks = _select_blocks(peer, ring.universe.range, owned, is_covered=False)
    ipv4 = (IPv4Interface((block.start, _ADDRESS_BITS + 1 - block.size.bit_length())) for block in blocks)
    return [interface.network for address in ipv4 for interface in families.interfaces(address)]


def _select_blocks(peer: PeerName, block: Range, owned: Sequence[_OwnedRange], *, is_covered: bool) -> Iterator[Range]:
    """Yield the peer's prefixes within a block. `is_covered`: the longest prefix around the block is the peer's."""
    owned = [(owner, part) for owner, span in owned if (part := span.clip(block)).size]
    shares: Counter[PeerName] = Counter()
    for owner, part in owned:
        shares[owner] += part.size
    if peer not in shares:
        return
    ((largest, share),) = shares.most_common(1)
    if share > _MAJORITY * block.size:
        if largest == peer and not is_covered:
            yield block
        is_covered = largest == peer
    if len(shares) > 1:
        middle = block.start + block.size // 2
        for half in (Range(block.start, middle), Range(middle, block.end)):
            yield from _select_blocks(peer, half, owned, is_covered=is_covered)
