"""Applies the messages of other peers to the allocator. Sans-IO. Source: docs/protocol/ipam.md, "Messages"."""

from mesh.base.interfaces import GossipError
from mesh.base.names import UNKNOWN, PeerName
from mesh.gob import GobError
from weave_py.shared.ipam import wire
from weave_py.shared.ipam.allocator import Allocator
from weave_py.shared.ipam.merge import RangeDiffersError, RingFullError, SeedsDifferError
from weave_py.shared.ipam.operations import Unicast
from weave_py.shared.ipam.ring import RingCopy, RingError
from weave_py.shared.ipam.wire import MessageKind


def receive_state(allocator: Allocator, sender: PeerName, message: bytes) -> bool:
    """Handle a broadcast, or gossip from an UNKNOWN sender. Raises GossipError, which ends the connection.

    Returns whether to relay it: Weave Net 2.8 closes a connection that delivers a free count above its range's size.
    """
    try:
        state = wire.decode_state(message)
    except GobError as error:
        raise GossipError(str(error)) from error
    allocator.nicknames.learn(state.nicknames)
    if state.ring is not None:
        _merge_ring(allocator, state.ring)
        allocator.nicknames.record_ring_holder(state.ring.holder)
        ring = state.ring.to_ring(allocator.universe)
        return ring.clamped() is ring
    if allocator.ledger.ring:
        if sender != UNKNOWN and not allocator.ledger.is_outdated:
            allocator.effects.append(Unicast(sender, MessageKind.RING_UPDATE))
    elif state.paxos is not None:
        allocator.apply_bootstrap_step(allocator.bootstrap.merge_claims(state.paxos))
    elif allocator.bootstrap.elector and sender != UNKNOWN:
        allocator.start_bootstrap()
    return True


def receive_unicast(allocator: Allocator, sender: PeerName, message: bytes) -> None:
    """Handle a ring update, a request for space or its denial. Raises GossipError, which ends the connection."""
    if not message:
        raise GossipError("an empty message about addresses")
    kind, body = message[0], message[1:]
    if kind == MessageKind.RING_UPDATE:
        allocator.requests.on_ring_update(sender)
        receive_state(allocator, sender, body)
        return
    if kind not in (MessageKind.SPACE_REQUEST, MessageKind.SPACE_REQUEST_DENIED):
        raise GossipError(f"a message about addresses of an unknown kind: {kind}")
    try:
        requested = wire.decode_request(body)
    except GobError as error:
        raise GossipError(str(error)) from error
    handle = allocator.on_space_request if kind == MessageKind.SPACE_REQUEST else allocator.on_request_denied
    handle(requested, sender)


def _merge_ring(allocator: Allocator, copy: RingCopy) -> None:
    try:
        updated = allocator.ledger.merge(copy)
    except SeedsDifferError as error:
        received, ours = map(allocator.nicknames.format_peers, (copy.seeds, allocator.ledger.ring.seeds))
        text = f"IP allocation was seeded by different peers (received: [{received}], ours: [{ours}])"
        allocator.refused_rings.record_error(copy.holder, text)
        owners = copy.to_ring(allocator.universe).owners()
        allocator.refused_rings.record_owners(frozenset(copy.seeds), map(allocator.nicknames.get, owners))
        raise GossipError(text) from error
    except RangeDiffersError as error:
        received = wire.format_bounds(copy.bounds)
        text = f"Incompatible IP allocation ranges (received: {received}, ours: {allocator.universe})"
        allocator.refused_rings.record_error(copy.holder, text)
        raise GossipError(text) from error
    except RingFullError as error:
        # The neighbour may only have relayed another peer's ring, so the connection is kept.
        allocator.log.warning("%s", error)
        return
    except RingError as error:
        raise GossipError(str(error)) from error
    allocator.refused_rings.forget_peer(copy.holder)
    if updated or (allocator.bootstrap.waiting and allocator.ledger.ring):
        allocator.on_ring_changed()
