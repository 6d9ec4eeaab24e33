"""The frames and messages of failure detection, against their vectors."""

import pytest

from fastdp.codec import (
    encode_heartbeat_probe,
    encode_probe_request,
    is_heartbeat,
    parse_heartbeat_probe,
    parse_probe_serial,
)
from mesh.base.errors import ProtocolError
from mesh.base.names import PeerName
from mesh.base.probing import RECEIPT, ProbeKind, encode_looped_probe, parse_looped_probe
from mesh.failover.echo import decode_echo, encode_echo
from sleeve.probes import encode_probe, parse_probe
from tests.vectors import vectors

REQUEST, REPLY = ProbeKind
PEER, UID = PeerName(0x020000000003), 0x0123456789ABCDEF
# For each vector: its encoding, its parser, and the parser's result.
CASES = {
    "sleeve-request": (encode_probe(REQUEST, 258), parse_probe, (REQUEST, 258)),
    "sleeve-reply": (encode_probe(REPLY, 258), parse_probe, (REPLY, 258)),
    "sleeve-receipt": (encode_probe(REPLY, RECEIPT), parse_probe, (REPLY, 0)),
    "looped": (encode_looped_probe(258), parse_looped_probe, 258),
    "kernel-request": (encode_probe_request(22, 258), parse_probe_serial, 258),
    "heartbeat-request": (encode_heartbeat_probe(UID, 22, True, REQUEST, 258), parse_heartbeat_probe, (REQUEST, 258)),
    "echo-request": (encode_echo(REQUEST, PEER), decode_echo, (REQUEST, PEER)),
    "echo-reply": (encode_echo(REPLY, PEER), decode_echo, (REPLY, PEER)),
}


@vectors("mesh", "failover.json")
def test_vector_is_encoded_and_decoded(vector):
    encoded, parse, parsed = CASES[vector["name"]]
    assert encoded.hex() == vector["hex"]
    assert parse(encoded) == parsed


def test_heartbeat_probe_is_a_valid_heartbeat():
    assert is_heartbeat(encode_heartbeat_probe(UID, 1376, False, REPLY, 1), UID)


@pytest.mark.parametrize("message", [b"", b"\1" * 6, b"\1" * 8, b"\3" * 7])
def test_malformed_echo_is_refused(message):
    with pytest.raises(ProtocolError, match="malformed echo"):
        decode_echo(message)
