"""Key exchange and encryption of a control connection: NaCl box (X25519) and secretbox (XSalsa20-Poly1305).

The nonce is a counter per direction that is never sent; TCP's order defines it. No repr or log shows a key. Source:
docs/protocol/handshake.md, "Session key".
"""

import hashlib
import struct
from functools import cache
from importlib import import_module
from types import ModuleType

from mesh.base.errors import ProtocolError

KEY_SIZE = 32
_COUNTER = struct.Struct(">Q")
_DIALER = 0x80
_TCP = 0x40


@cache
def load_nacl() -> ModuleType:
    """Import PyNaCl, whose twenty modules a router without a password does not need."""
    import_module("nacl.bindings")
    import_module("nacl.exceptions")
    return import_module("nacl")


class KeyPair:
    """A Curve25519 key pair for one connection, made of 32 secret random bytes."""

    __slots__ = ("_private", "public")

    def __init__(self, private: bytes) -> None:
        self._private = private
        self.public: bytes = load_nacl().bindings.crypto_scalarmult_base(private)

    def session_key(self, remote_public: bytes, password: bytes) -> bytes:
        """SHA-256 of the precomputed box key and the password, 32 bytes. Raises ProtocolError on a bad key."""
        try:
            shared: bytes = load_nacl().bindings.crypto_box_beforenm(remote_public, self._private)
        except (load_nacl().exceptions.CryptoError, ValueError, TypeError) as error:
            raise ProtocolError("peer sent an unusable public key") from error
        return hashlib.sha256(shared + password).digest()


class _Direction:
    """The key and the nonces of one direction of a connection."""

    __slots__ = ("_key", "_prefix", "_sequence")

    def __init__(self, key: bytes, *, sender_is_dialer: bool) -> None:
        self._key = key
        self._prefix = bytes((_TCP | (_DIALER if sender_is_dialer else 0),)) + bytes(15)
        self._sequence = 0


class Sealer(_Direction):
    """Encrypts the messages of one direction, in order."""

    __slots__ = ()

    def seal(self, plaintext: bytes) -> bytes:
        """The sealed message: authentication tag (16 bytes) and ciphertext."""
        nonce = self._prefix + _COUNTER.pack(self._sequence)
        self._sequence += 1
        sealed: bytes = load_nacl().bindings.crypto_secretbox(plaintext, nonce, self._key)
        return sealed


class Opener(_Direction):
    """Decrypts the messages of one direction, in order."""

    __slots__ = ()

    def open(self, sealed: bytes) -> bytes:
        """The plaintext. Raises ProtocolError; a message that fails authentication leaves the counter unchanged."""
        nonce = self._prefix + _COUNTER.pack(self._sequence)
        try:
            plaintext: bytes = load_nacl().bindings.crypto_secretbox_open(sealed, nonce, self._key)
        except (load_nacl().exceptions.CryptoError, ValueError) as error:
            raise ProtocolError("Unable to decrypt TCP msg") from error
        self._sequence += 1
        return plaintext
