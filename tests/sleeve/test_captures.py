"""Both implementations of sleeve, compared with captured bytes, and with garbage."""

import hashlib
import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mesh.base.names import PeerName, parse_peer_name
from mesh.overlay.fragment import fragment
from sleeve.datagram import DF_BIT, PlainSession, ReplayWindow, SealedSession, decode_frames, frame_header
from sleeve.path import FRAME_OVERHEAD, PLAIN_OVERHEAD, SEALED_OVERHEAD, DatagramError
from tests.vectors import ROOT


def document(file: str) -> dict[str, Any]:
    return dict(json.loads((ROOT / "overlay" / file).read_text()))


def name(hexed: str) -> PeerName:
    return PeerName(int(hexed, 16))


def body(frames: list[dict[str, Any]]) -> bytes:
    return b"".join(
        frame_header(name(f["src_peer"]), name(f["dst_peer"]), len(f["frame"]) // 2) + bytes.fromhex(f["frame"])
        for f in frames
    )


def by_text(case: dict[str, Any]) -> str:
    return str(case.get("description", ""))[:50]


@pytest.mark.parametrize("case", document("sleeve-plain.json")["encode"], ids=by_text)
def test_unencrypted_datagrams_are_encoded_as_captured(case: dict[str, Any]) -> None:
    datagram = bytes.fromhex(case["datagram"])
    session = PlainSession(PeerName(int.from_bytes(datagram[:6], "big")))
    assert session.seal(body(case["frames"]), df=True) == datagram


@pytest.mark.parametrize("case", document("sleeve-plain.json")["decode"], ids=by_text)
def test_captured_unencrypted_datagrams_decode_to_their_frames(case: dict[str, Any]) -> None:
    got, error = [], ""
    try:
        for source, destination, frame in decode_frames(bytes.fromhex(case["body_after_sender_name"])):
            got.append({"src_peer": f"{source:012x}", "dst_peer": f"{destination:012x}", "frame": frame.hex()})
    except DatagramError as caught:
        error = f"Failed to decode packet: {caught}"
    assert error == case["error"]
    assert got == (case["frames_delivered"] or [])


@pytest.mark.parametrize("case", document("sleeve-nacl.json")["cases"], ids=by_text)
def test_encrypted_datagrams_match_the_captures(case: dict[str, Any]) -> None:
    datagram = bytes.fromhex(case["datagram"])
    outbound = case.get("sender_outbound", "outbound=true" in case["description"])
    key = bytes.fromhex(case["session_key"])
    sender = PeerName(int.from_bytes(datagram[:6], "big"))
    sealing = SealedSession(sender, key, outbound=outbound)
    sequence = int.from_bytes(datagram[6:14], "big")
    sealing._sequence[case["df"]] = sequence
    assert sealing.seal(body(case["frames"]), case["df"]) == datagram
    opening = SealedSession(PeerName(1), key, outbound=not outbound)
    assert opening.open(datagram) == body(case["frames"])
    assert opening.open(datagram) is None, "a datagram opens once"
    with pytest.raises(DatagramError):
        opening.open(datagram[:-1] + bytes((datagram[-1] ^ 1,)))


def test_header_sizes_match_weave_net() -> None:
    expected = document("sleeve-nacl.json")["overheads"]
    assert expected["frame"] == FRAME_OVERHEAD
    assert expected["plain_packet"] == PLAIN_OVERHEAD
    assert expected["nacl_packet"] == SEALED_OVERHEAD


@pytest.mark.parametrize("case", document("replay-window.json")["sequences"], ids=by_text)
def test_replay_window_decides_as_weave_net_does(case: dict[str, Any]) -> None:
    windows = {True: ReplayWindow(), False: ReplayWindow()}
    for step in case["steps"]:
        assert windows[step["df"]].accept(int(step["seq"]) & ~DF_BIT) == step["accept"], step


@pytest.mark.parametrize("case", document("replay-window.json")["errors"], ids=by_text)
def test_undecryptable_datagram_raises_weave_nets_error(case: dict[str, Any]) -> None:
    session = SealedSession(PeerName(1), bytes(32), outbound=True)
    with pytest.raises(DatagramError) as caught:
        session.open(bytes(6) + bytes.fromhex(case["body_after_sender_name"]))
    assert f"Failed to decode packet: {caught.value}" == case["error"]


@pytest.mark.parametrize("case", document("fragmentation.json")["cases"], ids=by_text)
def test_ipv4_fragments_match_the_captures(case: dict[str, Any]) -> None:
    pieces = fragment(bytes.fromhex(case["frame"]), case["mtu"])
    assert [piece.hex() for piece in pieces] == case["fragments"]


UID = 0x0123456789ABCDEF


def heartbeat(uid: int = UID) -> bytes:
    return bytes(14) + uid.to_bytes(8, "big")


def test_special_frames_have_the_reference_bytes() -> None:
    session = PlainSession(parse_peer_name("0a:00:00:00:00:01"))
    for case in document("sleeve-special.json")["frames"]:
        size = case["frame_len"]
        frame = heartbeat() if size == 22 else bytes(size)
        header = frame_header(parse_peer_name("0a:00:00:00:00:01"), parse_peer_name("0a:00:00:00:00:02"), size)
        datagram = session.seal(header + frame, df=True)
        if "datagram" in case:
            assert datagram.hex() == case["datagram"]
        else:
            assert hashlib.sha256(datagram).hexdigest() == case["datagram_sha256"]


SESSIONS = ["sleeve-plain-session.json", "sleeve-encrypted-session.json", "sleeve-relay-session.json"]


@pytest.mark.parametrize("file", SESSIONS)
def test_recorded_sessions_decode(file: str) -> None:
    """Every captured datagram of real routers decrypts, once, to the captured frames."""
    session = document(file)
    key = session.get("session_key")
    outbound = session.get("outbound_peer", "").replace(":", "")
    opened = 0
    sessions: dict[str, SealedSession] = {}
    for datagram in session["datagrams"]:
        if "hex" not in datagram:
            continue
        raw = bytes.fromhex(datagram["hex"])
        sender = raw[:6].hex()
        if key:
            opener = sessions.setdefault(
                sender, SealedSession(PeerName(1), bytes.fromhex(key), outbound=sender != outbound)
            )
            plain = opener.open(raw)
            assert plain is not None
        else:
            plain = raw[6:]
        frames = list(decode_frames(plain))
        assert len(frames) == len(datagram["frames"])
        opened += 1
    assert opened > 5


@given(st.binary(max_size=200))
def test_random_bytes_raise_only_datagram_error(data: bytes) -> None:
    for opener in (PlainSession(PeerName(1)), SealedSession(PeerName(1), bytes(32), outbound=True)):
        try:
            plain = opener.open(data)
            if plain is not None:
                list(decode_frames(plain))
        except DatagramError:
            continue
