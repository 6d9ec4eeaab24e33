"""Records and keys against their vectors, and which records a roster accepts."""

import json
from dataclasses import replace
from typing import Any

import pytest

from mesh.base.names import format_peer_name
from tests.vectors import vectors
from tests.weave_py.kubernetes.clusters.simulation import parse_networks
from weave_py.kubernetes.clusters.aliases import AddressPlan
from weave_py.kubernetes.clusters.keys import ClusterKey, compute_proof, derive_peer_name
from weave_py.kubernetes.clusters.members import Roster
from weave_py.kubernetes.clusters.names import ClusterError
from weave_py.kubernetes.clusters.records import Record, decode_message, encode_message, sign_record, verify_record
from weave_py.kubernetes.clusters.secret import ClusterSettings

SECRET, PODS = b"s" * 32, parse_networks("10.32.0.0/12")
EAST, STRANGER = ClusterKey(b"e" * 32), ClusterKey(b"n" * 32)
RECORD = Record(EAST.public, 1, "east", AddressPlan(PODS))


def create_roster() -> Roster:
    """Return the roster of a cluster that `EAST` has invited."""
    settings = ClusterSettings("west", b"w" * 32, bytes(8), SECRET, PODS, inviter="east", inviter_key=EAST.public)
    return Roster(settings, None, "uid", lambda: 1000.0)


@vectors("clusters", "records.json")
def test_record_and_keys_match_their_vector(vector: dict[str, Any]) -> None:
    key = ClusterKey(bytes.fromhex(vector["seed"]))
    message, secret = bytes.fromhex(vector["message"]), bytes.fromhex(vector["secret"])
    (record,) = map(verify_record, decode_message(message))
    assert (record.key, record.name, record.proof) == (key.public, "west", compute_proof(secret, key.public))
    assert format_peer_name(derive_peer_name(key.public)) == vector["peerName"]
    assert not record.signs_links and verify_record(sign_record(record, key)) == record


def test_unknown_fields_are_relayed_and_unknown_formats_skipped() -> None:
    document = json.loads(sign_record(RECORD, EAST)[96:])
    for changes, is_accepted in ({"format": 2}, False), ({"colour": "blue"}, True):
        text, roster = json.dumps(document | changes).encode(), create_roster()
        signed = EAST.public + EAST.sign_document(text) + text
        assert roster.merge_records([signed]) == (signed in roster.list_signed()) == is_accepted
    assert decode_message(b"\x02later") == []


def test_truncated_message_is_refused() -> None:
    message = encode_message([sign_record(RECORD, EAST)])
    for size in 2, 5, 100, len(message) - 1:
        with pytest.raises(ClusterError, match="truncated"):
            decode_message(message[:size])


@pytest.mark.parametrize(
    "signed",
    [
        sign_record(RECORD, EAST).replace(b'"east"', b'"west"'),
        sign_record(replace(RECORD, key=STRANGER.public, proof=compute_proof(SECRET, STRANGER.public)), STRANGER),
        sign_record(replace(RECORD, claimed_at=1), EAST),
        sign_record(replace(RECORD, plan=AddressPlan(PODS, (), parse_networks("0.0.0.0/0"))), EAST),
    ],
    ids=["changed by a relay", "a key that only proves the secret", "claim without an alias", "alias of another size"],
)
def test_invalid_record_changes_nothing(signed: bytes) -> None:
    assert not create_roster().merge_records([signed])


def test_older_version_is_ignored() -> None:
    roster = create_roster()
    assert roster.merge_records([sign_record(replace(RECORD, version=2), EAST)])
    assert not roster.merge_records([sign_record(RECORD, EAST)])
