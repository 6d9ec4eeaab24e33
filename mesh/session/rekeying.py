"""Rekeying: replaces a connection's session key every hour, without losing frames. See docs/protocol/extensions.md.

The dialer sends a public key, the acceptor answers with its own, and the dialer confirms. After its last message, each
end encrypts with the new key. The new key also depends on the old one, so only the two ends can compute it. Frames can
overtake these messages, so the overlay accepts both keys for a while.
"""

from collections.abc import Callable
from typing import NamedTuple

from mesh.base.errors import ProtocolError
from mesh.session.crypto import KEY_SIZE, KeyPair

# A key is replaced after this many packets in both directions, or after `Timing.key_lifetime`.
KEY_PACKETS = 1 << 32


class RekeyStep(NamedTuple):
    """The result of processing a peer's message."""

    key: bytes
    reply: bytes | None  # if any, our last message with the old key
    peer_switched: bool  # from now on, the peer's messages use the new key


class Rekeying:
    """The rekeying state of one end of a connection. `entropy` returns secret random bytes."""

    __slots__ = ("_entropy", "_key_since", "_next_key", "_offered_pair", "_outbound", "count", "key")

    def __init__(self, key: bytes, *, outbound: bool, entropy: Callable[[int], bytes], now: float) -> None:
        self.key = key
        self._outbound = outbound
        self._entropy = entropy
        self._key_since = now
        self.count = 0
        # The dialer's key pair, until the acceptor answers.
        self._offered_pair: KeyPair | None = None
        # The acceptor's new key, until the dialer confirms.
        self._next_key = b""

    def is_due(self, packets: int, now: float, lifetime: float) -> bool:
        """Whether this end is the dialer and has to start rekeying."""
        return self._outbound and (now - self._key_since >= lifetime or packets >= KEY_PACKETS)

    def make_offer(self) -> bytes | None:
        """The dialer's first message; None if rekeying is in progress, or if this end is the acceptor."""
        if self._offered_pair is not None or not self._outbound:
            return None
        self._offered_pair = KeyPair(self._entropy(KEY_SIZE))
        return self._offered_pair.public

    def on_message(self, message: bytes, now: float) -> RekeyStep:
        """Process a peer's message. Raises ProtocolError."""
        if self._outbound and self._offered_pair is not None and len(message) == KEY_SIZE:
            key, self._offered_pair = self._offered_pair.session_key(message, self.key), None
            step = RekeyStep(key, b"", True)
        elif not self._outbound and not self._next_key and len(message) == KEY_SIZE:
            pair = KeyPair(self._entropy(KEY_SIZE))
            self._next_key = pair.session_key(message, self.key)
            return RekeyStep(self._next_key, pair.public, False)
        elif self._next_key and not message:
            step, self._next_key = RekeyStep(self._next_key, None, True), b""
        else:
            raise ProtocolError("unexpected rekeying message")
        self.key, self._key_since = step.key, now
        self.count += 1
        return step
