"""Fuzz targets for the datagrams of sleeve and the control messages and probes of fastdp."""

import json

from fastdp.direct.codec import parse_direct_reply
from fastdp.esp import KeyMessageError, unpack_key_message
from mesh.base.names import PeerName
from mesh.overlay.fragment import fragment
from mesh.overlay.frames import parse_ipv4_header
from mesh.overlay.icmp import build_frag_needed, build_packet_too_big
from sleeve.datagram import PlainSession, SealedSession, decode_frames
from sleeve.path import DatagramError
from tests.fuzz.target import Target
from tests.vectors import ROOT as VECTORS


def _parse_datagram(data: bytes) -> None:
    for session in (PlainSession(PeerName(1)), SealedSession(PeerName(1), bytes(32), outbound=True)):
        body = session.open(data)
        for _, _, frame in decode_frames(body or b""):
            parse_ipv4_header(frame)
            build_frag_needed(frame, 1400)
            build_packet_too_big(frame, 1400)
            fragment(frame, 576)


_DATAGRAMS = json.loads((VECTORS / "overlay" / "sleeve-plain.json").read_text())["encode"]

TARGETS = {
    "sleeve": Target(_parse_datagram, (DatagramError,), [bytes.fromhex(case["datagram"]) for case in _DATAGRAMS]),
    "direct": Target(parse_direct_reply, (), [bytes(78) + b"weavedrp\0\0\0\1" + bytes(16) + b"\6\0"]),
    "esp": Target(unpack_key_message, (KeyMessageError,)),
}
