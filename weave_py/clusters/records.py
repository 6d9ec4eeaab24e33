"""The record that each cluster signs about itself, and the gossip message that carries all records.

    message   u8 1, then for each record: u32 size, record
    record    public key (32), signature (64), JSON document

Records are stored and relayed as they were signed, so fields of later releases survive.
Source: docs/protocol/clusters.md, "Records".
"""

from collections.abc import Iterable
from dataclasses import dataclass

from weave_py.clusters.aliases import AddressPlan, check_plan
from weave_py.clusters.fields import Fields, Network, encode_bytes, encode_document, format_networks
from weave_py.clusters.keys import PROOF_BYTES, SIGNATURE_BYTES, ClusterKey, verify_signature
from weave_py.clusters.names import ClusterError, check_cluster_name
from weave_py.clusters.token import KEY_BYTES, MAX_ADDRESSES, parse_address

# The limit on a cluster's networks of Services and nodes.
MAX_NETWORKS = 64

_RECORDS = b"\x01"
_SIZE_BYTES = 4
_DOCUMENT_AT = KEY_BYTES + SIGNATURE_BYTES
_SOURCE = "a cluster's record"


@dataclass(frozen=True, slots=True)
class Record:
    """What a cluster publishes about itself. Of two records with one key, the higher `version` counts."""

    key: bytes
    version: int
    name: str
    # Without a claim, the plan has only the aliases that the operator gave.
    plan: AddressPlan
    # The time of its claim to the name and the aliases, in Unix seconds; 0 if it has none. The earlier claim wins.
    claimed_at: int = 0
    addresses: tuple[str, ...] = ()
    # The ranges outside of the alias space in which it routes aliases.
    accepted: tuple[Network, ...] = ()
    # The keys of all removed clusters, and of the other clusters that it has accepted.
    removed: frozenset[bytes] = frozenset()
    known: frozenset[bytes] = frozenset()
    # For each use of a token with a limit, its own proof of that token.
    spent: tuple[bytes, ...] = ()
    has_left: bool = False
    # For `shared_secret`: False in a record of 0.2.0, and the proof of that secret.
    signs_links: bool = True
    proof: bytes = bytes(PROOF_BYTES)


def sign_record(record: Record, key: ClusterKey) -> bytes:
    document = encode_document(
        {
            "version": record.version,
            "name": record.name,
            "pods": format_networks(record.plan.pods),
            "networks": format_networks(record.plan.networks),
            "aliases": format_networks(record.plan.aliases),
            "claimedAt": record.claimed_at,
            "addresses": record.addresses,
            "proof": encode_bytes(record.proof),
            "removed": list(map(encode_bytes, sorted(record.removed))),
            "known": list(map(encode_bytes, sorted(record.known))),
            "accepted": format_networks(record.accepted),
            "spent": list(map(encode_bytes, record.spent)),
            "signsLinks": record.signs_links,
            "left": record.has_left,
        }
    ).encode()
    return key.public + key.sign_document(document) + document


def verify_record(signed: bytes) -> Record:
    """Raises ClusterError."""
    key, signature, document = signed[:KEY_BYTES], signed[KEY_BYTES:_DOCUMENT_AT], signed[_DOCUMENT_AT:]
    if not document or not verify_signature(key, document, signature):
        raise ClusterError(f"{_SOURCE} has an invalid signature")
    return decode_record(key, document)


def decode_record(key: bytes, document: bytes) -> Record:
    """Raises ClusterError."""
    fields = Fields.parse(_SOURCE, document)
    record = Record(
        key=key,
        version=fields.get_number("version"),
        name=check_cluster_name(fields.get_text("name")),
        plan=AddressPlan(*map(fields.get_networks, ("pods", "networks", "aliases"))),
        claimed_at=fields.get_number("claimedAt"),
        addresses=tuple(map(parse_address, fields.get_texts("addresses")[:MAX_ADDRESSES])),
        proof=fields.get_bytes("proof", PROOF_BYTES),
        removed=frozenset(fields.get_byte_strings("removed", KEY_BYTES)),
        known=frozenset(fields.get_byte_strings("known", KEY_BYTES)),
        accepted=fields.get_networks("accepted"),
        spent=fields.get_byte_strings("spent", PROOF_BYTES),
        signs_links=fields.get_flag("signsLinks"),
        has_left=fields.get_flag("left"),
    )
    check_plan(record.plan)
    if len(record.plan.networks) > MAX_NETWORKS:
        raise ClusterError(f"{_SOURCE} has more than {MAX_NETWORKS} networks")
    if record.claimed_at and [net.version for net in record.plan.aliases] != [net.version for net in record.plan.pods]:
        raise ClusterError(f"{_SOURCE} lacks an alias")
    return record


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
