"""Renews a connection's session key every hour, without losing frames. See docs/protocol/extensions.md.

The dialer sends a public key, the acceptor answers with its own, and the dialer confirms. After its last message, each
end encrypts with the new key. The new key also depends on the old one, so only the two ends can compute it. Frames can
overtake these messages, so the overlay accepts both keys for a while.
"""

from collections.abc import Callable
from typing import NamedTuple

from mesh.base.errors import ProtocolError
from mesh.session.crypto import KEY_SIZE, KeyPair

# The name in the feature `Extensions`.
KEY_EXTENSION = "new-keys"
# The longest use of a key, in seconds and in packets of both directions; checked at each heartbeat.
KEY_LIFE_S = 3600.0
KEY_PACKETS = 1 << 32


class Step(NamedTuple):
    """The result of processing a peer's message.

    `answer`, if any, is the last message encrypted with the old key. `settled`: the peer's next messages use the new
    key.
    """

    key: bytes
    answer: bytes | None
    settled: bool


class KeyRenewal:
    """One end of a connection. `entropy` returns secret random octets."""

    __slots__ = ("_begun", "_entropy", "_next", "_offer", "_outbound", "count", "key")

    def __init__(self, key: bytes, *, outbound: bool, entropy: Callable[[int], bytes], now: float) -> None:
        self.key = key
        self._outbound = outbound
        self._entropy = entropy
        self._begun = now
        self.count = 0
        # The dialer's key pair, until the acceptor answers.
        self._offer: KeyPair | None = None
        # The acceptor's new key, until the dialer confirms.
        self._next = b""

    def due(self, packets: int, now: float) -> bool:
        """Whether the dialer has to renew the key."""
        return self._outbound and (now - self._begun >= KEY_LIFE_S or packets >= KEY_PACKETS)

    def offer(self) -> bytes | None:
        """The dialer's first message; None if a renewal is in progress, or if this end is the acceptor."""
        if self._offer is not None or not self._outbound:
            return None
        self._offer = KeyPair(self._entropy(KEY_SIZE))
        return self._offer.public

    def received(self, message: bytes, now: float) -> Step:
        """Process a peer's message. Raises ProtocolError."""
        if self._outbound and self._offer is not None and len(message) == KEY_SIZE:
            key, self._offer = self._offer.session_key(message, self.key), None
            step = Step(key, b"", True)
        elif not self._outbound and not self._next and len(message) == KEY_SIZE:
            pair = KeyPair(self._entropy(KEY_SIZE))
            self._next = pair.session_key(message, self.key)
            return Step(self._next, pair.public, False)
        elif self._next and not message:
            step, self._next = Step(self._next, None, True), b""
        else:
            raise ProtocolError("unexpected message about a new session key")
        self.key, self._begun = step.key, now
        self.count += 1
        return step
