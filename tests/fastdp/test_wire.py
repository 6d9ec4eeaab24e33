"""The encoding of VXLAN packets and messages, compared with captures."""

import hashlib
import json

import pytest

from fastdp.codec import (
    ControlTag,
    encode_heartbeat,
    encode_packet,
    is_heartbeat,
    make_vni,
    parse_probe_reply,
    parse_reception,
    split_vni,
)
from tests.vectors import ROOT

VECTORS = json.loads((ROOT / "overlay/fastdp.json").read_text())
SESSION = json.loads((ROOT / "overlay/fastdp-session-plain.json").read_text())


@pytest.mark.parametrize("vector", VECTORS["vni"], ids=lambda vector: vector["vni_hex"])
def test_vxlan_header_matches_weave_nets(vector: dict[str, object]) -> None:
    source, destination = int(str(vector["src_short_id"])), int(str(vector["dst_short_id"]))
    assert make_vni(source, destination) == vector["vni"]
    assert split_vni(int(str(vector["vni"]))) == (source, destination)
    assert encode_packet(source, destination, b"").hex() == vector["vxlan_header"]


@pytest.mark.parametrize("vector", VECTORS["heartbeat_packets"], ids=lambda vector: str(vector["datapath_mtu"]))
def test_heartbeat_matches_weave_nets(vector: dict[str, object]) -> None:
    frame = encode_heartbeat(int(str(vector["connection_uid"]), 16), int(str(vector["datapath_mtu"])))
    packet_bytes = encode_packet(0xABC, 0x123, frame)
    assert len(packet_bytes) == vector["udp_payload_len"] and packet_bytes[:48].hex() == vector["udp_payload_first_48"]
    assert hashlib.sha256(packet_bytes).hexdigest() == vector["udp_payload_sha256"]


@pytest.mark.parametrize("vector", VECTORS["heartbeat_acceptance"], ids=lambda vector: vector["description"])
def test_heartbeats_are_accepted_as_by_weave_net(vector: dict[str, object]) -> None:
    taken = is_heartbeat(bytes.fromhex(str(vector["frame"])), 0x0123456789ABCDEF)
    assert taken == bool(vector["acks_after_first"])


@pytest.mark.parametrize("receiving", [True, False, None])
def test_reception_flag_of_a_heartbeat_survives_encoding(receiving: bool | None) -> None:
    frame = encode_heartbeat(7, 1376, receiving)
    assert parse_reception(frame) is receiving and is_heartbeat(frame, 7) and len(frame) == 1390


def test_heartbeats_of_a_captured_session_are_accepted_and_reproduced() -> None:
    """Every heartbeat of real routers is taken, and is what we would have sent."""
    uid = int(SESSION["connection_uid"], 16)
    beats = [
        vector for vector in SESSION["datagrams"] if vector["overlay"] == "fastdp" and "heartbeat" in vector["what"]
    ]
    assert beats
    for vector in beats:
        data = bytes.fromhex(vector["hex"])
        assert is_heartbeat(data[8:], uid) and parse_reception(data[8:]) is None
        assert encode_packet(vector["src_short_id"], vector["dst_short_id"], encode_heartbeat(uid, 1376)) == data
    assert any(vector.get("hex") == f"0700{ControlTag.HEARTBEAT_ACK:02x}" for vector in SESSION["control_messages"])


@pytest.mark.parametrize(("length", "reply"), [(31, None), (32, (0x020000000002, True))])
def test_probe_reply_is_parsed_only_if_complete(length: int, reply: object) -> None:
    frame = bytes(24) + b"\2\1" + bytes.fromhex("020000000002")
    assert parse_probe_reply(frame[:length]) == reply
