"""The record that each cluster signs about itself, and the gossip message that carries all records.

    message   u8 1, then for each record: u32 size, record
    record    public key (32), signature (64), JSON document

Records are stored and relayed as they were signed, so fields of later releases survive.
Source: docs/protocol/clusters.md, "Records".
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Annotated

from mesh.session.signatures import SIGNATURE_BYTES, verify_signature
from weave_py.kubernetes.clusters.aliases import AddressPlan, check_plan
from weave_py.kubernetes.clusters.fields import Network, decode_object, encode_document, encode_value, parse_document
from weave_py.kubernetes.clusters.keys import PROOF_BYTES, RECORD_CONTEXT, ClusterKey
from weave_py.kubernetes.clusters.names import ClusterError, check_cluster_name
from weave_py.kubernetes.clusters.removals import MAX_CLUSTERS, MAX_REMOVED, KeyList
from weave_py.kubernetes.clusters.token import KEY_BYTES, MAX_ADDRESSES, Address, Key

# The limit on a cluster's networks of Services and nodes.
MAX_NETWORKS = 64
# A record with all fields at their limits fits.
MAX_RECORD_BYTES = 224 << 10

_RECORDS = b"\x01"
_SIZE_BYTES = 4
_DOCUMENT_AT = KEY_BYTES + SIGNATURE_BYTES
_SOURCE = "a cluster's record"


@dataclass(frozen=True, slots=True)
class Record:
    """What a cluster publishes about itself. Of two records with one key, the higher `version` counts."""

    key: bytes
    version: int
    name: Annotated[str, check_cluster_name]
    # Without a claim, the plan has only the aliases that the operator gave.
    plan: AddressPlan
    # The time of its claim to the name and the aliases, in Unix seconds; 0 if it has none. The earlier claim wins.
    claimed_at: int = 0
    addresses: Annotated[tuple[Address, ...], lambda addresses: addresses[:MAX_ADDRESSES]] = ()
    # The ranges outside of the alias space in which it routes aliases.
    accepted: tuple[Network, ...] = ()
    # The keys of all removed clusters with the identifiers of the removals' lists, and the keys that it has accepted.
    removed: frozenset[Key] = frozenset()
    known: frozenset[Key] = frozenset()
    # The lists that another cluster has yet to apply.
    lists: frozenset[KeyList] = frozenset()
    # For each use of a token with a limit, its own proof of that token.
    spent: tuple[Annotated[bytes, (PROOF_BYTES,)], ...] = ()
    has_left: Annotated[bool, "left"] = False
    # Gateways of 0.4.0 require these two fields, which we write with their defaults.
    signs_links: bool = True
    proof: Annotated[bytes, (PROOF_BYTES,)] = bytes(PROOF_BYTES)


def sign_record(record: Record, key: ClusterKey) -> bytes:
    # The key precedes the document, and the plan's fields are not nested.
    fields = {name: value for name, value in encode_value(record).items() if name not in ("key", "plan")}
    document = encode_document(fields | encode_value(record.plan)).encode()
    return key.public + key.sign_document(document) + document


def verify_record(signed: bytes) -> Record:
    """Raises ClusterError."""
    key, signature, document = signed[:KEY_BYTES], signed[KEY_BYTES:_DOCUMENT_AT], signed[_DOCUMENT_AT:]
    if not document or not verify_signature(key, RECORD_CONTEXT, document, signature):
        raise ClusterError(f"{_SOURCE} has an invalid signature")
    fields = parse_document(_SOURCE, document)
    record = decode_object(Record, _SOURCE, fields | {"key": encode_value(key), "plan": fields})
    check_plan(record.plan)
    if len(record.plan.networks) > MAX_NETWORKS:
        raise ClusterError(f"{_SOURCE} has more than {MAX_NETWORKS} networks")
    if record.claimed_at and [net.version for net in record.plan.aliases] != [net.version for net in record.plan.pods]:
        raise ClusterError(f"{_SOURCE} lacks an alias")
    return record


def is_oversized(record: Record, signed: bytes) -> bool:
    return len(signed) > MAX_RECORD_BYTES or len(record.removed) > MAX_REMOVED + 2 * MAX_CLUSTERS


def abridge_record(record: Record, own_key: bytes, is_remover: bool) -> Record:
    """What links and routes need of another's record, in at most 10 KiB. The signed one replaces it."""
    own = frozenset({own_key})
    removed = own if is_remover else frozenset()
    if record.has_left:
        return Record(record.key, 0, record.name, AddressPlan(()), removed=removed, has_left=True)
    short = replace(record, removed=removed, known=record.known & own, lists=frozenset(), spent=())
    return replace(short, accepted=record.accepted[:MAX_NETWORKS])


def encode_message(signed_records: Iterable[bytes]) -> bytes:
    return _RECORDS + b"".join(len(signed).to_bytes(_SIZE_BYTES) + signed for signed in signed_records)


def decode_message(message: bytes) -> list[bytes]:
    """The signed records; none in a message of a later release. Raises ClusterError."""
    records, position = [], 1
    while message[:1] == _RECORDS and position < len(message):
        start = position + _SIZE_BYTES
        position = start + int.from_bytes(message[position:start])
        if position > len(message) or position <= start + _DOCUMENT_AT:
            raise ClusterError(f"{_SOURCE} is truncated")
        records.append(message[start:position])
    return records
