"""Fuzz targets for joined clusters: the token, the membership's gossip, and the ConfigMap."""

import base64
import json
import zlib
from ipaddress import ip_network

from tests.fuzz.target import Target
from tests.vectors import load
from weave_py.kubernetes.clusters.keys import ClusterKey
from weave_py.kubernetes.clusters.members import Roster
from weave_py.kubernetes.clusters.names import ClusterError
from weave_py.kubernetes.clusters.records import decode_message
from weave_py.kubernetes.clusters.secret import ClusterSettings
from weave_py.kubernetes.clusters.state import decode_status
from weave_py.kubernetes.clusters.token import decode_token

_VECTOR = load("clusters", "records.json")[0]
_MESSAGE, _SECRET = bytes.fromhex(_VECTOR["message"]), bytes.fromhex(_VECTOR["secret"])
_SENDER = ClusterKey(bytes.fromhex(_VECTOR["seed"]))
_RECEIVER = ClusterSettings(
    "east",
    bytes.fromhex(_VECTOR["otherSeed"]),
    bytes(8),
    _SECRET,
    (ip_network("10.32.0.0/12"),),
    inviter="west",
    inviter_key=_SENDER.public,
)
_TOKENS = [vector["token"] for vector in load("clusters", "tokens.json")]


def _decode_checked_token(body: bytes) -> None:
    """The fuzzer would not find the checksum by itself."""
    checked = (len(body) + 6 & 0xFFFF).to_bytes(2) + body
    text = base64.urlsafe_b64encode(checked + zlib.crc32(checked).to_bytes(4)).decode().rstrip("=")
    decode_token(f"weave2-{text}")


def _merge_message(message: bytes) -> None:
    Roster(_RECEIVER, None, "uid", float).merge_records(decode_message(message))


def _merge_signed_document(document: bytes) -> None:
    """Whatever a member signs, the roster can sign and read its own record afterwards."""
    roster = Roster(_RECEIVER, None, "uid", float)
    roster.merge_records([_SENDER.public + _SENDER.sign_document(document) + document])
    Roster(_RECEIVER, roster.build_stored(), "uid", float)


TARGETS = {
    "token": Target(
        lambda raw: decode_token(raw.decode(errors="replace")), (ClusterError,), [*map(str.encode, _TOKENS)]
    ),
    "token-body": Target(
        _decode_checked_token, (ClusterError,), [base64.urlsafe_b64decode(f"{text[7:]}==")[2:-4] for text in _TOKENS]
    ),
    "gossip": Target(_merge_message, (ClusterError,), [_MESSAGE]),
    "record": Target(_merge_signed_document, (), [decode_message(_MESSAGE)[0][96:]], steps_per_byte=1000),
    "status": Target(
        decode_status, (ClusterError,), [json.dumps(load("clusters", "documents.json")[2]["document"]).encode()]
    ),
}
