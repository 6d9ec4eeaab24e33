"""The feature map, which is the first message of each peer: its name, identifiers and capabilities.

Unknown keys are kept and ignored, so new features can be added. Source: docs/protocol/handshake.md, "Features".
"""

import re
from collections.abc import Mapping
from typing import NamedTuple

from mesh import gob
from mesh.base.errors import ProtocolError, QuotingError
from mesh.base.names import InvalidPeerNameError, PeerName, format_peer_name, parse_peer_name
from mesh.base.text import quoted, sanitise_text

FLAVOUR = "mac"
FEATURE_MAP = gob.MapOf(gob.STRING, gob.STRING)
# The only keys that version 1 peers exchange.
V1_KEYS = ("ConnID", "Name", "NickName", "PeerNameFlavour", "UID")
_REQUIRED = ("PeerNameFlavour", "Name", "NickName", "UID", "ConnID")
_TRUE = {"1", "t", "T", "TRUE", "true", "True"}
_FALSE = {"0", "f", "F", "FALSE", "false", "False"}
_DIGITS = re.compile(r"[0-9]+")


class Features(NamedTuple):
    """A peer's features, checked."""

    name: PeerName
    nickname: str
    uid: int
    conn_id: int
    short_id: int | None  # None if the peer sent none
    trusted: bool
    raw: Mapping[str, str]  # the whole map


def build_features(ours: Features) -> dict[str, str]:
    """The map that we send. `ours.raw` has the keys that are added to the standard ones."""
    features = {
        "PeerNameFlavour": FLAVOUR,
        "Name": format_peer_name(ours.name),
        "NickName": ours.nickname,
        "UID": str(ours.uid),
        "ConnID": str(ours.conn_id),
        "Trusted": "true" if ours.trusted else "false",
        **ours.raw,
    }
    if ours.short_id is not None:
        features["ShortID"] = str(ours.short_id)
    return features


def parse_features(raw: Mapping[str, str]) -> Features:
    """Check a peer's map. Raises ProtocolError with a text that operators may search for."""
    for key in _REQUIRED:
        if key not in raw:
            raise ProtocolError(f"field {key} is missing")
    if raw["PeerNameFlavour"] != FLAVOUR:
        theirs = quoted(raw["PeerNameFlavour"])
        raise _malformed_error(f"Peer name flavour mismatch (ours: '{FLAVOUR}', theirs: '{theirs}')")
    try:
        name = parse_peer_name(raw["Name"])
    except InvalidPeerNameError:
        raise _malformed_error(str(InvalidPeerNameError(quoted(raw["Name"])))) from None
    return Features(
        name=name,
        nickname=sanitise_text(raw["NickName"]),
        uid=_parse_unsigned(raw["UID"], 64),
        conn_id=_parse_unsigned(raw["ConnID"], 64),
        short_id=_parse_unsigned(raw["ShortID"], 12) if "ShortID" in raw else None,
        trusted=_parse_boolean(raw.get("Trusted", "false")),
        raw=dict(raw),
    )


def _malformed_error(text: str) -> QuotingError:
    return QuotingError("the peer's features are malformed", text)


def _parse_unsigned(text: str, bits: int) -> int:
    if not _DIGITS.fullmatch(text):
        raise _malformed_error(f'strconv.ParseUint: parsing "{quoted(text)}": invalid syntax')
    # Check the length first: converting a number of a million digits takes seconds.
    value = int(text) if len(text) <= 40 else 1 << bits
    if value >= 1 << bits:
        raise _malformed_error(f'strconv.ParseUint: parsing "{quoted(text)}": value out of range')
    return value


def _parse_boolean(text: str) -> bool:
    if text not in _TRUE | _FALSE:
        raise _malformed_error(f'strconv.ParseBool: parsing "{quoted(text)}": invalid syntax')
    return text in _TRUE
