"""Encodes and decodes messages of address allocation, and the stored ring, as gob.

Only this module depends on the width of IPv4 addresses. In a state without a ring, `paxos` tells the sender's kind: an
elector sends a map, which may be empty, an observer sends none. Source: docs/protocol/ipam.md, "Messages".
"""

from collections.abc import Mapping, Sequence
from enum import IntEnum
from ipaddress import IPv4Address
from types import MappingProxyType
from typing import NamedTuple

from mesh import gob
from mesh.base.names import UNKNOWN, PeerName
from mesh.gob import GobError
from weave_py.ipam.paxos import NONE, Claims, Node, Proposal, Value
from weave_py.ipam.ranges import Range
from weave_py.ipam.ring import Copy, Entry, Ring

_LARGEST_NAME = (1 << 48) - 1
_ADDRESS_BITS = 32
# Largest accepted message. The votes of a thousand peers on the first ring take 3.6 MB; a ring of `merge.MAX_PARTS`
# with the nicknames of its peers takes less.
MAX_STATE_BYTES = 6 << 20


class Kind(IntEnum):
    """The first byte of a unicast."""

    SPACE_REQUEST = 0
    RING_UPDATE = 1
    SPACE_REQUEST_DENIED = 2


def bounds_text(bounds: Range) -> str:
    """A range as CIDR if its size is a power of two, aligned or not; else its first and last address."""
    size = bounds.size
    if size and size & (size - 1) == 0:
        return f"{IPv4Address(bounds.start)}/{_ADDRESS_BITS + 1 - size.bit_length()}"
    return f"{IPv4Address(bounds.start)}-{IPv4Address((bounds.end - 1) % (1 << _ADDRESS_BITS))}"


class State(NamedTuple):
    """The whole state of a peer. Only one of `paxos` and `ring` is set. `now` is in Unix seconds."""

    now: int = 0
    nicknames: Mapping[PeerName, str] = MappingProxyType({})
    paxos: Mapping[Node, Claims] | None = None
    ring: Copy | None = None


# --- records, with the fields' names on the wire ---


class _NodeID(NamedTuple):
    name: int = 0
    uid: int = 0


class _ProposalID(NamedTuple):
    round: int = 0
    proposer: _NodeID = _NodeID()


class _AcceptedValue(NamedTuple):
    value: Sequence[int] = ()
    origin: _ProposalID = _ProposalID()


class _NodeClaims(NamedTuple):
    promise: _ProposalID = _ProposalID()
    accepted: _ProposalID = _ProposalID()
    accepted_value: _AcceptedValue = _AcceptedValue()


class _Entry(NamedTuple):
    token: int = 0
    peer: int = 0
    version: int = 0
    free: int = 0


class _Ring(NamedTuple):
    start: int = 0
    end: int = 0
    peer: int = 0
    entries: Sequence[_Entry] = ()
    seeds: Sequence[int] = ()


class _GossipState(NamedTuple):
    now: int = 0
    nicknames: Mapping[int, str] | None = None
    paxos: Mapping[_NodeID, _NodeClaims] | None = None
    ring: _Ring | None = None


class _Range(NamedTuple):
    start: int = 0
    end: int = 0


_NODE_ID = gob.struct_of("NodeID", _NodeID, Name=gob.UINT, UID=gob.UINT)
_PROPOSAL_ID = gob.struct_of("ProposalID", _ProposalID, Round=gob.UINT, Proposer=_NODE_ID)
_ACCEPTED_VALUE = gob.struct_of("AcceptedValue", _AcceptedValue, Value=gob.ListOf(gob.UINT), Origin=_PROPOSAL_ID)
_CLAIMS = gob.struct_of(
    "NodeClaims", _NodeClaims, Promise=_PROPOSAL_ID, Accepted=_PROPOSAL_ID, AcceptedVal=_ACCEPTED_VALUE
)
_ENTRY = gob.struct_of("entry", _Entry, Token=gob.UINT32, Peer=gob.UINT, Version=gob.UINT32, Free=gob.UINT32)
_RING = gob.struct_of(
    "Ring", _Ring,
    Start=gob.UINT32, End=gob.UINT32, Peer=gob.UINT, Entries=gob.ListOf(_ENTRY), Seeds=gob.ListOf(gob.UINT),
)  # fmt: skip
_STATE = gob.struct_of(
    "gossipState", _GossipState,
    Now=gob.INT, Nicknames=gob.MapOf(gob.UINT, gob.STRING), Paxos=gob.MapOf(_NODE_ID, _CLAIMS), Ring=_RING,
)  # fmt: skip
_RANGE = gob.struct_of("Range", _Range, Start=gob.UINT32, End=gob.UINT32)


# --- encoding ---


def encode_state(state: State, ring: Ring | None = None, ourself: PeerName = UNKNOWN) -> bytes:
    """Encode a gossip, a broadcast, or the body of a ring update. `ring`: replaces the state's."""
    copied = None
    if ring is not None:
        copied = _ring_record(ring, ourself)
    elif state.ring is not None:
        copied = _record(state.ring)
    paxos = None
    if state.paxos is not None:
        paxos = {_NodeID(*node): _claims_record(claims) for node, claims in state.paxos.items()}
    return gob.encode(_STATE, _GossipState(state.now, dict[int, str](state.nicknames.items()), paxos, copied))


def encode_ring(ring: Ring, ourself: PeerName) -> bytes:
    """Encode the ring for storage."""
    return gob.encode(_RING, _ring_record(ring, ourself))


def encode_request(kind: Kind, wanted: Range) -> bytes:
    """Encode a request for space, or its denial."""
    return bytes((kind,)) + gob.encode(_RANGE, _Range(wanted.start, wanted.end))


def _ring_record(ring: Ring, ourself: PeerName) -> _Ring:
    return _record(Copy(ring.universe.range, ourself, ring.entries, ring.seeds))


def _record(copy: Copy) -> _Ring:
    return _Ring(copy.bounds.start, copy.bounds.end, copy.holder, [_Entry(*e) for e in copy.entries], copy.seeds)


def _claims_record(claims: Claims) -> _NodeClaims:
    value = _AcceptedValue(claims.value.names, _proposal_record(claims.value.origin))
    return _NodeClaims(_proposal_record(claims.promise), _proposal_record(claims.accepted), value)


def _proposal_record(proposal: Proposal) -> _ProposalID:
    return _ProposalID(proposal.round, _NodeID(*proposal.proposer))


# --- decoding: GobError if malformed ---


def decode_state(data: bytes) -> State:
    """A gossip or broadcast, or the body of a ring update. Raises GobError."""
    if len(data) > MAX_STATE_BYTES:
        raise GobError(f"a message about addresses of {len(data)} bytes: more than {MAX_STATE_BYTES}")
    record = gob.decode(data, _STATE)
    paxos = None
    if record.paxos is not None:
        paxos = {_node(key): _claims(value) for key, value in record.paxos.items()}
    return State(
        now=record.now,
        nicknames={_name(name): nickname for name, nickname in (record.nicknames or {}).items()},
        paxos=paxos,
        ring=None if record.ring is None else _copy(record.ring),
    )


def decode_ring(data: bytes) -> Copy:
    """Decode a stored ring, unchecked, and its peer. Raises GobError."""
    return _copy(gob.decode(data, _RING))


def decode_request(data: bytes) -> Range:
    """Decode the range of a request or denial, behind its kind. Raises GobError."""
    record = gob.decode(data, _RANGE)
    return Range(record.start, record.end)


def _copy(record: _Ring) -> Copy:
    entries = tuple(Entry(e.token, _name(e.peer), e.version, e.free) for e in record.entries)
    return Copy(Range(record.start, record.end), _name(record.peer), entries, tuple(map(_name, record.seeds)))


def _claims(record: _NodeClaims) -> Claims:
    value = record.accepted_value
    accepted = _proposal(record.accepted)
    names = tuple(map(_name, value.value))
    if accepted != NONE and not names:
        raise GobError("an accepted value without peers")
    return Claims(_proposal(record.promise), accepted, Value(names, _proposal(value.origin)))


def _proposal(record: _ProposalID) -> Proposal:
    return Proposal(record.round, _node(record.proposer))


def _node(record: _NodeID) -> Node:
    return Node(_name(record.name), record.uid)


def _name(number: int) -> PeerName:
    if number > _LARGEST_NAME:
        raise GobError(f"a peer name of more than 48 bits: {number:#x}")
    return PeerName(number)
