"""The ring's digest for `weave status agree`. Source: docs/protocol/extensions.md, "Digests"."""

from functools import lru_cache

from mesh.base.names import format_peer_name
from weave_py.agreement.gossip import compute_digest
from weave_py.ipam.ranges import Subnet
from weave_py.ipam.ring import Ring
from weave_py.ipam.wire import decode_state
from weave_py.runtime.component import SubjectDigest


@lru_cache(maxsize=2)
def compute_ring_digest(ring: Ring) -> SubjectDigest:
    """A range is its start, size and owner. Versions are omitted: they change with every allocation, and lag."""
    address = ring.universe.address
    ranges = [f"{address(span.start)} {span.size} {format_peer_name(entry.peer)}" for entry, span in ring.iter_ranges()]
    return SubjectDigest(compute_digest([*ranges, str(ring.universe)]).value, len(ranges))


def digest_gossiped_ring(message: bytes, universe: Subnet) -> SubjectDigest | None:
    """The digest of a neighbour's ring, or None if it has none. The message has been merged already, so it is valid."""
    copy = decode_state(message).ring
    return None if copy is None or copy.bounds != universe.range else compute_ring_digest(copy.to_ring(universe))
