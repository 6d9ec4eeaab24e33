"""Encodes and decodes the messages of address allocation, and the stored ring, as gob.

Only this module depends on the width of IPv4 addresses. In a state without a ring, `paxos` shows the sender's role: an
elector sends a map, which may be empty, and an observer sends none. Source: docs/protocol/ipam.md, "Messages".
"""

from collections.abc import Mapping, Sequence
from enum import IntEnum
from functools import lru_cache
from ipaddress import IPv4Address
from types import MappingProxyType
from typing import NamedTuple

from mesh import gob
from mesh.base.names import UNKNOWN, PeerName
from mesh.gob import GobError
from weave_py.shared.ipam.paxos import NONE, ElectorId, ElectorState, Proposal, SeedProposal
from weave_py.shared.ipam.ranges import Range
from weave_py.shared.ipam.ring import Ring, RingCopy, TokenEntry

_MAX_NAME = (1 << 48) - 1
_ADDRESS_BITS = 32
# The size limit of a received message. The votes of a thousand peers on the first ring take 3.6 MB; a ring of
# `merge.MAX_RING_ENTRIES` with the nicknames of its peers takes less.
MAX_STATE_BYTES = 6 << 20


class MessageKind(IntEnum):
    """The first byte of a unicast."""

    SPACE_REQUEST = 0
    RING_UPDATE = 1
    SPACE_REQUEST_DENIED = 2


def format_bounds(bounds: Range) -> str:
    """Format a range as a CIDR if its size is a power of two, aligned or not; else as its first and last address."""
    size = bounds.size
    if size and size & (size - 1) == 0:
        return f"{IPv4Address(bounds.start)}/{_ADDRESS_BITS + 1 - size.bit_length()}"
    return f"{IPv4Address(bounds.start)}-{IPv4Address((bounds.end - 1) % (1 << _ADDRESS_BITS))}"


class IpamState(NamedTuple):
    """The whole state of a peer. Only one of `paxos` and `ring` is set."""

    now: int = 0  # in Unix seconds
    nicknames: Mapping[PeerName, str] = MappingProxyType({})
    paxos: Mapping[ElectorId, ElectorState] | None = None
    ring: RingCopy | None = None


# --- records, with the fields' names on the wire; the order of a named tuple's fields is part of the format ---


class _Ring(NamedTuple):
    start: int = 0
    end: int = 0
    peer: int = 0
    entries: Sequence[TokenEntry] = ()
    seeds: Sequence[int] = ()


class _GossipState(NamedTuple):
    now: int = 0
    nicknames: Mapping[int, str] | None = None
    paxos: Mapping[ElectorId, ElectorState] | None = None
    ring: _Ring | None = None


_NODE_ID = gob.struct_of("NodeID", ElectorId, Name=gob.UINT, UID=gob.UINT)
_PROPOSAL_ID = gob.struct_of("ProposalID", Proposal, Round=gob.UINT, Proposer=_NODE_ID)
_ACCEPTED_VALUE = gob.struct_of("AcceptedValue", SeedProposal, Value=gob.ListOf(gob.UINT), Origin=_PROPOSAL_ID)
_CLAIMS = gob.struct_of(
    "NodeClaims", ElectorState, Promise=_PROPOSAL_ID, Accepted=_PROPOSAL_ID, AcceptedVal=_ACCEPTED_VALUE
)
_ENTRY = gob.struct_of("entry", TokenEntry, Token=gob.UINT32, Peer=gob.UINT, Version=gob.UINT32, Free=gob.UINT32)
_RING = gob.struct_of(
    "Ring", _Ring,
    Start=gob.UINT32, End=gob.UINT32, Peer=gob.UINT, Entries=gob.ListOf(_ENTRY), Seeds=gob.ListOf(gob.UINT),
)  # fmt: skip
_STATE = gob.struct_of(
    "gossipState", _GossipState,
    Now=gob.INT, Nicknames=gob.MapOf(gob.UINT, gob.STRING), Paxos=gob.MapOf(_NODE_ID, _CLAIMS), Ring=_RING,
)  # fmt: skip
_RANGE = gob.struct_of("Range", Range, Start=gob.UINT32, End=gob.UINT32)


# --- encoding ---


def encode_state(state: IpamState, ring: Ring | None = None, ourself: PeerName = UNKNOWN) -> bytes:
    """Encode gossip, a broadcast, or the body of a ring update. `ring` replaces the ring of `state`."""
    ring_record = None
    if ring is not None:
        ring_record = _ring_to_record(ring, ourself)
    elif state.ring is not None:
        ring_record = _copy_to_record(state.ring)
    return gob.encode(
        _STATE, _GossipState(state.now, dict[int, str](state.nicknames.items()), state.paxos, ring_record)
    )


def encode_ring(ring: Ring, ourself: PeerName) -> bytes:
    """Encode the ring for storage."""
    return gob.encode(_RING, _ring_to_record(ring, ourself))


def encode_request(kind: MessageKind, requested: Range) -> bytes:
    """Encode a request for space, or its denial."""
    return bytes((kind,)) + gob.encode(_RANGE, requested)


def _ring_to_record(ring: Ring, ourself: PeerName) -> _Ring:
    return _copy_to_record(RingCopy(ring.universe.range, ourself, ring.entries, ring.seeds))


def _copy_to_record(copy: RingCopy) -> _Ring:
    return _Ring(copy.bounds.start, copy.bounds.end, copy.holder, copy.entries, copy.seeds)


# --- decoding: GobError if malformed ---


# A neighbour's gossip is merged, and then compared with the result.
@lru_cache(maxsize=1)
def decode_state(payload: bytes) -> IpamState:
    """Decode gossip, a broadcast, or the body of a ring update. Raises GobError."""
    if len(payload) > MAX_STATE_BYTES:
        raise GobError(f"a message about addresses of {len(payload)} bytes: more than {MAX_STATE_BYTES}")
    record = gob.decode(payload, _STATE)
    paxos = None if record.paxos is None else {_decode_node(k): _decode_claims(v) for k, v in record.paxos.items()}
    return IpamState(
        now=record.now,
        nicknames={_decode_name(name): nickname for name, nickname in (record.nicknames or {}).items()},
        paxos=paxos,
        ring=None if record.ring is None else _decode_copy(record.ring),
    )


def decode_ring(payload: bytes) -> RingCopy:
    """Decode a stored ring without validating it. Raises GobError."""
    return _decode_copy(gob.decode(payload, _RING))


def decode_request(payload: bytes) -> Range:
    """Decode the range of a request or denial, which follows its kind. Raises GobError."""
    requested: Range = gob.decode(payload, _RANGE)
    return requested


def _decode_copy(record: _Ring) -> RingCopy:
    entries = tuple(TokenEntry(e.token, _decode_name(e.peer), e.version, e.free) for e in record.entries)
    return RingCopy(
        Range(record.start, record.end), _decode_name(record.peer), entries, tuple(map(_decode_name, record.seeds))
    )


def _decode_claims(record: ElectorState) -> ElectorState:
    value = record.value
    accepted = _decode_proposal(record.accepted)
    names = tuple(map(_decode_name, value.names))
    if accepted != NONE and not names:
        raise GobError("an accepted value without peers")
    return ElectorState(_decode_proposal(record.promise), accepted, SeedProposal(names, _decode_proposal(value.origin)))


def _decode_proposal(record: Proposal) -> Proposal:
    return Proposal(record.round, _decode_node(record.proposer))


def _decode_node(record: ElectorId) -> ElectorId:
    return ElectorId(_decode_name(record.name), record.uid)


def _decode_name(number: int) -> PeerName:
    if number > _MAX_NAME:
        raise GobError(f"a peer name of more than 48 bits: {number:#x}")
    return PeerName(number)
