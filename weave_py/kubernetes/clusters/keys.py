"""A cluster's Ed25519 key, which signs its record and its links. Source: docs/protocol/clusters.md, "Keys"."""

import hashlib

from mesh.base.names import NAME_SIZE, PeerName, peer_name_from_bytes
from mesh.session.signatures import PrivateKey

PROOF_BYTES = 16
RECORD_CONTEXT, LINK_CONTEXT = b"weave cluster record 1\0", b"weave cluster link 1\0"


class ClusterKey(PrivateKey):
    """This cluster's private key."""

    def sign_document(self, document: bytes) -> bytes:
        return self.sign(RECORD_CONTEXT, document)


def compute_proof(secret: bytes, key: bytes) -> bytes:
    """Return the proof, for those who have the secret, that the cluster with this key has it too."""
    return hashlib.blake2b(key, key=secret, digest_size=PROOF_BYTES, person=b"weave proof 1").digest()


def derive_peer_name(key: bytes) -> PeerName:
    """The peer name of a cluster's gateways. It is a locally administered unicast MAC address."""
    digest = hashlib.blake2b(key, digest_size=NAME_SIZE, person=b"weave gateway 1").digest()
    return peer_name_from_bytes(bytes((digest[0] & 0xFC | 0x02,)) + digest[1:])
