"""A cluster's Ed25519 key, which signs its record and its links. Source: docs/protocol/clusters.md, "Keys"."""

import hashlib

from nacl.exceptions import CryptoError
from nacl.signing import SigningKey, VerifyKey

from mesh.base.names import NAME_SIZE, PeerName, peer_name_from_bytes

SIGNATURE_BYTES, PROOF_BYTES = 64, 16
_RECORD_CONTEXT, LINK_CONTEXT = b"weave cluster record 1\0", b"weave cluster link 1\0"


class ClusterKey:
    """This cluster's private key."""

    def __init__(self, seed: bytes) -> None:
        self._signing = SigningKey(seed)
        self.public = bytes(self._signing.verify_key)

    def sign_document(self, document: bytes, context: bytes = _RECORD_CONTEXT) -> bytes:
        return bytes(self._signing.sign(context + document).signature)


def verify_signature(key: bytes, document: bytes, signature: bytes, context: bytes = _RECORD_CONTEXT) -> bool:
    """Whether the key has signed the document, and is usable for a key exchange."""
    try:
        verifier = VerifyKey(key)
        verifier.verify(context + document, signature)
        verifier.to_curve25519_public_key()
    except CryptoError:
        return False
    return True


def compute_proof(secret: bytes, key: bytes) -> bytes:
    """Shows to those who have the secret that the cluster with this key has it, too."""
    return hashlib.blake2b(key, key=secret, digest_size=PROOF_BYTES, person=b"weave proof 1").digest()


def derive_peer_name(key: bytes) -> PeerName:
    """The peer name of a cluster's gateways. It is a locally administered unicast MAC address."""
    digest = hashlib.blake2b(key, digest_size=NAME_SIZE, person=b"weave gateway 1").digest()
    return peer_name_from_bytes(bytes((digest[0] & 0xFC | 0x02,)) + digest[1:])
