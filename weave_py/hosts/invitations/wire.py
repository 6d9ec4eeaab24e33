"""The messages with which a new host redeems an invitation. Sans-IO.

    request   "invite1", the inviter's peer name (6), the invitation's ID (16), the host's public key (32), a proof (32)
    response  a status (1), a u16 size, and a sealed box for that public key

Source: docs/protocol/host-keys.md, "Invitations".
"""

import hashlib
import struct
from enum import IntEnum
from typing import NamedTuple

from mesh.base.names import NAME_SIZE, PeerName, peer_name_from_bytes, peer_name_to_bytes

_MAGIC = b"invite1"
_ID_BYTES, _KEY_BYTES = 16, 32
_REQUEST = struct.Struct(f"{len(_MAGIC)}s{NAME_SIZE}s{_ID_BYTES}s{_KEY_BYTES}s{_KEY_BYTES}s")
REQUEST_BYTES = _REQUEST.size
RESPONSE_HEAD = struct.Struct(">BH")


class Status(IntEnum):
    GRANTED = 0
    UNKNOWN = 1  # also an invitation that has expired or was withdrawn
    USED = 2
    UNREACHABLE = 3  # the member that was asked has no route to the inviter
    NOT_STORED = 4


class JoinRequest(NamedTuple):
    inviter: PeerName
    invitation: bytes
    public_key: bytes
    proof: bytes

    def encode(self) -> bytes:
        return _REQUEST.pack(_MAGIC, peer_name_to_bytes(self.inviter), *self[1:])


def derive_id(proof_key: bytes) -> bytes:
    return hashlib.blake2b(key=proof_key, person=b"weave invite id", digest_size=_ID_BYTES).digest()


def build_request(inviter: PeerName, proof_key: bytes, public_key: bytes) -> JoinRequest:
    proof = hashlib.blake2b(public_key, key=proof_key, person=b"weave invite req", digest_size=_KEY_BYTES).digest()
    return JoinRequest(inviter, derive_id(proof_key), public_key, proof)


def decode_request(encoded: bytes) -> JoinRequest | None:
    if len(encoded) != REQUEST_BYTES or not encoded.startswith(_MAGIC):
        return None
    _, inviter, *fields = _REQUEST.unpack(encoded)
    return JoinRequest(peer_name_from_bytes(inviter), *fields)


def encode_response(status: Status, box: bytes = b"") -> bytes:
    return RESPONSE_HEAD.pack(status, len(box)) + box
