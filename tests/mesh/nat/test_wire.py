"""The formats of NAT traversal match their vectors in both directions."""

import pytest

from mesh.base.names import PeerName
from mesh.nat import wire
from mesh.nat.wire import Candidate, DatagramKind, Description, MessageKind, Refusal, Segment
from mesh.session.crypto import KeyPair
from tests.vectors import load

VECTORS = {vector["name"]: bytes.fromhex(vector["hex"]) for vector in load("mesh", "nat.json")}
OFFERER, ANSWERER = KeyPair(b"\1" * 32), KeyPair(b"\2" * 32)
SENDER = PeerName(0x020000000001)
PUBLIC = ("198.51.100.2", 40123)
NONCE = bytes(range(8))
OFFER = Description(
    7,
    bytes.fromhex("a1a2a3a4a5a6"),
    OFFERER.public,
    (Candidate(("192.168.1.10", 6783), is_host=True), Candidate(PUBLIC, is_host=False)),
)
ANSWER = Description(7, bytes.fromhex("b1b2b3b4b5b6"), ANSWERER.public, (Candidate(("2001:db8::2", 6783), True),))
SEGMENT = Segment(3, 0b100, 0, b"weave\1\2")
BODIES = {
    "check": (DatagramKind.CHECK, wire.encode_check(NONCE)),
    "response": (DatagramKind.RESPONSE, NONCE + wire.encode_address(PUBLIC)),
    "segment": (DatagramKind.SEGMENT, wire.encode_segment(SEGMENT)),
    "reset": (DatagramKind.RESET, b""),
}
MESSAGES = {
    "report": (MessageKind.REPORT, wire.encode_address(PUBLIC)),
    "offer": (MessageKind.OFFER, wire.encode_description(OFFER)),
    "offer-encrypted-only": (MessageKind.OFFER, wire.encode_description(OFFER._replace(encrypted_only=True))),
    "answer": (MessageKind.ANSWER, wire.encode_description(ANSWER)),
    "refusal": (MessageKind.REFUSAL, wire.encode_notice(7, Refusal.LIMIT_REACHED)),
    "start": (MessageKind.START, wire.encode_notice(7)),
}


@pytest.mark.parametrize("name", MESSAGES)
def test_message_is_encoded_as_its_vector(name: str) -> None:
    kind, body = MESSAGES[name]
    assert bytes((kind,)) + body == VECTORS[name]


def test_vectors_are_decoded() -> None:
    assert wire.decode_address(VECTORS["report"][1:]) == PUBLIC
    assert wire.decode_description(VECTORS["offer"][1:]) == OFFER
    assert wire.decode_description(VECTORS["offer-encrypted-only"][1:]).encrypted_only
    assert wire.decode_description(VECTORS["answer"][1:]) == ANSWER
    assert wire.decode_notice(VECTORS["refusal"][1:]) == (7, Refusal.LIMIT_REACHED)
    assert wire.decode_segment(VECTORS["segment"][13:-16]) == SEGMENT


def test_both_ends_derive_the_key_of_the_vector() -> None:
    assert wire.derive_key(OFFERER, ANSWER) == wire.derive_key(ANSWERER, OFFER) == VECTORS["key"]


@pytest.mark.parametrize("name", BODIES)
def test_datagram_matches_its_vector_and_is_refused_after_any_change(name: str) -> None:
    key, datagram = VECTORS["key"], VECTORS[name]
    assert wire.seal_datagram(key, ANSWER.token, SENDER, *BODIES[name]) == datagram
    assert (wire.read_sender(datagram), wire.open_datagram(key, datagram)) == (SENDER, BODIES[name])
    for at in range(len(datagram)):
        assert wire.open_datagram(key, datagram[:at]) is None
        assert wire.open_datagram(key, datagram[:at] + bytes((datagram[at] ^ 1,)) + datagram[at + 1 :]) is None
