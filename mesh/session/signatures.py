"""Ed25519 signatures by libsodium, for meshes whose peers have keys.

Each kind of statement is signed after a context string of its own, so that no signature is valid for another kind.
"""

from functools import lru_cache

from nacl.exceptions import CryptoError
from nacl.signing import SigningKey, VerifyKey

KEY_BYTES, SIGNATURE_BYTES = 32, 64


class PrivateKey:
    """A signing key. `seed` is `KEY_BYTES` secret random bytes."""

    def __init__(self, seed: bytes) -> None:
        self._signing = SigningKey(seed)
        self.public = bytes(self._signing.verify_key)

    def sign(self, context: bytes, statement: bytes) -> bytes:
        return bytes(self._signing.sign(context + statement).signature)


def verify_signature(key: bytes, context: bytes, statement: bytes, signature: bytes) -> bool:
    """Return whether the key has signed the statement, and is a point of the curve's main subgroup."""
    try:
        _load_key(key).verify(context + statement, signature)
    except CryptoError:
        return False
    return True


@lru_cache(maxsize=4096)
def _load_key(key: bytes) -> VerifyKey:
    """Check the key's subgroup, which costs as much as a signature does. Raises CryptoError."""
    verifier = VerifyKey(key)
    verifier.to_curve25519_public_key()
    return verifier
