"""The handshake: header, encryption flag and key, feature map. Its result includes the codec for later messages.

It is a sans-IO state machine that takes received bytes and returns bytes to send. In protocol version 2 everything
after the header is framed messages; in version 1 it is one continuous gob stream. With several passwords the peer's
first encrypted message is read before ours is sent, since it shows which password the peer has.

Two such routers would wait for each other, so the dialer waits only briefly. It then sends its message with its first
password, and uses the next one at its next attempt. If no password decrypts the peer's message, ours is still sent, so
that the peer sees a failed decryption too.

A router whose password is optional, or that has got its first one while it runs, reads the peer's flag first; a dialer
that gets none in time offers encryption. Any other router closes an unencrypted connection after the features, unless
it knows the peer from before (`weave_py.router.links.known_peers`).
Source: docs/protocol/handshake.md.
"""

from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import NamedTuple

from mesh import gob
from mesh.base.config import MAX_PROTOCOL_VERSION
from mesh.base.errors import DowngradeError, ProtocolError, QuotingError
from mesh.base.names import PeerName
from mesh.base.timing import TIMING, Timing
from mesh.session.crypto import KEY_SIZE, KeyPair, Opener, Sealer
from mesh.session.features import FEATURE_MAP, V1_KEYS, Features, build_features, parse_features
from mesh.session.messages import MAX_MESSAGE_BYTES, ExtensionTag

PROTOCOL = b"weave"
HEADER_SIZE = len(PROTOCOL) + 2
_LENGTH_BYTES = 4
_KEY = bytes((ExtensionTag.KEY,))
# The largest handshake that is buffered for an unauthenticated peer; a feature map has a few hundred bytes.
MAX_HANDSHAKE_BYTES = 64 << 10
# The largest first encrypted message in version 1. It proves the password and may contain the topology.
MAX_PROOF_BYTES = 1 << 20
# The feature that repeats the header's two versions encrypted, so that a downgrade attack is detected.
VERSIONS_FEATURE = "ProtocolVersions"
# Gets the session key, whether we dialled, and the ephemeral keys. Returns further features, bound to this session.
SessionSigner = Callable[[bytes, bool, bytes], Mapping[str, str]]


class FrameCodec:
    """The framing of version 2: a u32 length and that many bytes, encrypted if there is a key."""

    __slots__ = ("_buffer", "_opener", "_sealer")

    def __init__(self, sealer: Sealer | None, opener: Opener | None) -> None:
        self._sealer = sealer
        self._opener = opener
        self._buffer = bytearray()

    def feed(self, data: bytes) -> list[bytes]:
        """Decode the messages in these bytes.

        Stop after one that may change the key; the next call returns the rest.
        """
        buffer = self._buffer
        buffer += data
        messages = []
        start = 0
        while len(buffer) - start >= _LENGTH_BYTES:
            size = int.from_bytes(buffer[start : start + _LENGTH_BYTES], "big")
            if size > MAX_MESSAGE_BYTES:
                raise ProtocolError(f"incoming message exceeds maximum size: {size} > {MAX_MESSAGE_BYTES}")
            stop = start + _LENGTH_BYTES + size
            if stop > len(buffer):
                break
            body = bytes(memoryview(buffer)[start + _LENGTH_BYTES : stop])
            messages.append(body if self._opener is None else self._opener.open(body))
            start = stop
            if messages[-1][:1] == _KEY:
                break
        if start:
            del buffer[:start]
        return messages

    def encode(self, plaintext: bytes) -> bytes:
        body = plaintext if self._sealer is None else self._sealer.seal(plaintext)
        if len(body) > MAX_MESSAGE_BYTES:
            raise ProtocolError(f"outgoing message exceeds maximum size: {len(body)} > {MAX_MESSAGE_BYTES}")
        return len(body).to_bytes(_LENGTH_BYTES, "big") + body

    def set_send_key(self, key: bytes, *, dialer: bool) -> None:
        """Encrypt further messages with this key. `dialer`: whether this end dialled."""
        self._sealer = Sealer(key, sender_is_dialer=dialer)

    def set_receive_key(self, key: bytes, *, dialer: bool) -> None:
        """Decrypt further messages with this key. `dialer`: whether the peer dialled."""
        self._opener = Opener(key, sender_is_dialer=dialer)


class GobStreamCodec:
    """The framing of version 1: each message is a []byte value of one continuous gob stream per direction."""

    __slots__ = ("_buffer", "_limit", "_opener", "_sealer")

    def __init__(self, sealer: Sealer | None, opener: Opener | None) -> None:
        self._sealer = sealer
        self._opener = opener
        self._buffer = bytearray()
        self._limit = MAX_MESSAGE_BYTES if opener is None else MAX_PROOF_BYTES

    def feed(self, data: bytes) -> list[bytes]:
        self._buffer += data
        messages = []
        while (message := take_gob_message(self._buffer, self._limit)) is not None:
            body = gob.decode(message, gob.BYTES)
            messages.append(body if self._opener is None else self._opener.open(body))
            self._limit = MAX_MESSAGE_BYTES
        return messages

    def encode(self, plaintext: bytes) -> bytes:
        body = plaintext if self._sealer is None else self._sealer.seal(plaintext)
        return gob.encode(gob.BYTES, body)


def take_gob_message(buffer: bytearray, limit: int = MAX_MESSAGE_BYTES) -> bytes | None:
    """Remove one complete gob message, including its length, from the front of the buffer.

    Raises ProtocolError over the limit, in bytes, and on an empty message, which would end the stream.
    """
    if not buffer:
        return None
    head = 1 if buffer[0] < 128 else 1 + 256 - buffer[0]
    if head > 9:
        raise ProtocolError("gob: invalid message length")
    if len(buffer) < head:
        return None
    size = gob.Cursor(bytes(buffer[:head])).uint()
    if size > limit:
        raise ProtocolError(f"incoming message exceeds maximum size: {size} > {limit}")
    if not size:
        raise ProtocolError("EOF")
    if len(buffer) < head + size:
        return None
    message = bytes(buffer[: head + size])
    del buffer[: head + size]
    return message


MessageCodec = FrameCodec | GobStreamCodec


class HandshakeResult(NamedTuple):
    """A completed handshake."""

    version: int
    features: Features
    connection_uid: int
    session_key: bytes | None
    ephemeral_keys: bytes  # the dialer's public key, then the acceptor's; empty without encryption
    password: bytes
    codec: MessageCodec
    leftover: bytes  # the bytes received after it, for `codec.feed`

    def __repr__(self) -> str:
        return f"HandshakeResult(version={self.version}, peer={self.features.name:012x})"


class Handshake:
    """One side of a handshake. `key_seed`: 32 secret random bytes, needed with a password only.

    `uid_bound` is the uid of an earlier connection that the peer may still hold. The peer keeps the connection with the
    lower uid, so its half of the new uid is read before ours is chosen. With `optional`, peers without a password are
    accepted unencrypted, so the peer's encryption flag is read before ours is sent.
    """

    def __init__(
        self,
        *,
        outbound: bool,
        name: PeerName,
        nickname: str,
        uid: int,
        conn_id: int,
        short_id: int | None,
        trusted: bool,
        extra: Mapping[str, str],
        passwords: Sequence[bytes] = (),
        min_version: int = 1,
        max_version: int = MAX_PROTOCOL_VERSION,
        key_seed: bytes = b"",
        uid_bound: int = 0,
        optional: bool = False,
        timing: Timing = TIMING,
    ) -> None:
        self._timing = timing
        self._outbound = outbound
        self._conn_id = conn_id
        self._uid_bound = uid_bound
        self._features = build_features(Features(name, nickname, uid, conn_id, short_id, trusted, extra))
        self._passwords = tuple(password for password in passwords if password)
        self._min_version = min_version
        self._max_version = max_version
        self._keys = KeyPair(key_seed) if self._passwords else None
        self._optional = optional and self._keys is not None
        # The current stage, as the method that advances it. That returns False if it needs more bytes.
        self._stage: Callable[[Handshake], bool] = Handshake._on_header
        self._buffer = bytearray()
        self._output: list[bytes] = []
        self._definitions = b""
        self._session_keys: tuple[bytes, ...] = ()
        self._session_key: bytes | None = None
        self._ephemeral_keys = b""
        self._codec: FrameCodec | None = None
        self._features_sent = False
        self._now = self._started_at = 0.0
        # The round-trip time, measured from our header to the peer's.
        self._round_trip = 0.0
        self._their_versions = ""
        self.sign_session: SessionSigner | None = None
        self.version = 0
        self.deadline: float | None = None
        self.result: HandshakeResult | None = None

    @property
    def header_received(self) -> bool:
        """Whether the peer's header has arrived; the handshake's deadline starts then."""
        return self._stage is not Handshake._on_header

    def start(self, now: float) -> bytes:
        """The first bytes to send."""
        self._now = self._started_at = now
        return PROTOCOL + bytes((self._min_version, self._max_version))

    def receive(self, data: bytes, now: float) -> bytes:
        """Process bytes of the peer; returns bytes to send. After a ProtocolError the handshake is over."""
        self._now = now
        self._buffer += data
        while self.result is None and self._stage(self):
            pass
        return self.take_output()

    def tick(self, now: float) -> bytes:
        """From the deadline on, a dialling side with several passwords sends first. Earlier calls do nothing."""
        self._now = now
        if self.deadline is not None and now >= self.deadline:
            self.deadline = None
            if self._optional:
                self._send_flag()
                return self.take_output()
            if self._codec is None:
                self._use_key(self._session_keys[0])
            self._send_features()
        return self.take_output()

    def closed_early(self, error: str) -> ProtocolError:
        """The error to report when the peer closed the stream during the handshake."""
        if self.header_received:
            return ProtocolError(error)
        if not self._buffer:
            return ProtocolError(f"failed to receive remote protocol header: {error}")
        quotation = " ".join(str(byte) for byte in self._buffer)
        text = f"received incomplete remote protocol header ({len(self._buffer)} octets instead of {HEADER_SIZE})"
        return QuotingError(text, f"{text}: [{quotation}]; error: {error}")

    def take_output(self) -> bytes:
        """Bytes to send that an error kept `receive` from returning."""
        output, self._output = b"".join(self._output), []
        return output

    def _take_bytes(self, size: int) -> bytes | None:
        if len(self._buffer) < size:
            return None
        taken = bytes(self._buffer[:size])
        del self._buffer[:size]
        return taken

    def _on_header(self) -> bool:
        header = self._take_bytes(HEADER_SIZE)
        if header is None:
            return False
        if header[: len(PROTOCOL)] != PROTOCOL:
            quotation = " ".join(str(byte) for byte in header[: len(PROTOCOL)])
            text = "remote protocol header not recognised"
            raise QuotingError(text, f"{text}: [{quotation}]")
        their_min, their_max = header[len(PROTOCOL) :]
        version = min(self._max_version, their_max)
        if max(self._min_version, their_min) > version:
            raise ProtocolError(
                f"remote version range [{their_min},{their_max}] is incompatible with ours "
                f"[{self._min_version},{self._max_version}]"
            )
        self.version = version
        self._round_trip = self._now - self._started_at
        self._their_versions = f"{their_min} {their_max}"
        if version == 1:
            self._stage = Handshake._on_v1_features
            self._send_v1_features()
        else:
            self._stage = Handshake._on_flag
            if not self._optional:
                self._send_flag()
            elif self._outbound:
                self.deadline = self._now + self._timing.dialer_wait
        return True

    def _send_flag(self) -> None:
        """Send whether we encrypt; the choice cannot be changed afterwards."""
        self._optional = False
        self._output.append(b"\1" + self._keys.public if self._keys else b"\0")
        if self._keys is None:
            self._codec = FrameCodec(None, None)
            self._send_or_wait()

    def _on_flag(self) -> bool:
        flag = self._take_bytes(1)
        if flag is None:
            return False
        if self._optional:
            self.deadline = None
            self._keys = None if flag == b"\0" else self._keys
            self._send_flag()
        if flag not in (b"\0", b"\1"):
            raise ProtocolError(f"Bad encryption flag {flag[0]}")
        self._check_encryption(requested=flag == b"\1")
        self._stage = Handshake._on_features if self._keys is None else Handshake._on_key
        return True

    def _check_encryption(self, *, requested: bool) -> None:
        if not requested and self._keys is not None:
            raise ProtocolError("password specified, but peer requested an unencrypted connection")
        if requested and self._keys is None:
            raise ProtocolError("no password specificed, but peer requested an encrypted connection")

    def _on_key(self) -> bool:
        public = self._take_bytes(KEY_SIZE)
        if public is None:
            return False
        self._derive_keys(public)
        self._stage = Handshake._on_features
        if len(self._session_keys) == 1:
            self._use_key(self._session_keys[0])
            self._send_or_wait()
        elif self._outbound:
            short_wait = inf if self._uid_bound else self._timing.dialer_short_wait + 3 * self._round_trip
            self.deadline = self._now + min(self._timing.dialer_wait, short_wait)
        return True

    def _derive_keys(self, public: bytes) -> None:
        assert self._keys is not None
        self._session_keys = tuple(self._keys.session_key(public, password) for password in self._passwords)
        self._ephemeral_keys = self._keys.public + public if self._outbound else public + self._keys.public

    def _use_key(self, key: bytes) -> None:
        self._session_key = key
        sealer = Sealer(key, sender_is_dialer=self._outbound)
        self._codec = FrameCodec(sealer, Opener(key, sender_is_dialer=not self._outbound))

    def _send_or_wait(self) -> None:
        if self._uid_bound:
            self.deadline = self._now + self._timing.dialer_wait
        else:
            self._send_features()

    def _send_features(self) -> None:
        assert self._codec is not None
        if self.sign_session is not None and self._session_key is not None:
            self._features.update(self.sign_session(self._session_key, self._outbound, self._ephemeral_keys))
        self._features_sent = True
        self._output.append(self._codec.encode(gob.encode(FEATURE_MAP, self._features)))

    def _on_features(self) -> bool:
        if len(self._buffer) < _LENGTH_BYTES:
            return False
        size = int.from_bytes(self._buffer[:_LENGTH_BYTES], "big")
        if size > MAX_HANDSHAKE_BYTES:
            raise ProtocolError(f"incoming message exceeds maximum size: {size} > {MAX_HANDSHAKE_BYTES}")
        frame = self._take_bytes(_LENGTH_BYTES + size)
        if frame is None:
            return False
        plaintext = self._decrypt_first_message(frame)
        features = parse_features(gob.decode(plaintext, FEATURE_MAP))
        if not self._features_sent:
            if self._uid_bound:
                self._conn_id = features.conn_id ^ self._conn_id % self._uid_bound
                self._features["ConnID"] = str(self._conn_id)
            self._send_features()
        self.deadline = None
        if features.raw.get(VERSIONS_FEATURE, self._their_versions) != self._their_versions:
            raise DowngradeError("the peer's protocol versions were changed on the way")
        assert self._codec is not None
        self._complete_handshake(features, self._codec)
        return True

    def _decrypt_first_message(self, frame: bytes) -> bytes:
        """Decrypt the first message, which shows which of our passwords the peer has."""
        if self._codec is None:
            for key in self._session_keys:
                opener = Opener(key, sender_is_dialer=not self._outbound)
                try:
                    opener.open(frame[_LENGTH_BYTES:])
                except ProtocolError:
                    continue
                self._use_key(key)
                break
            else:
                # As with one password: the peer fails to decrypt our message, and so learns the cause.
                self._use_key(self._session_keys[0])
                self._send_features()
                raise ProtocolError("Unable to decrypt TCP msg")
        assert self._codec is not None
        return self._codec.feed(frame)[0]

    def _send_v1_features(self) -> None:
        features = {key: self._features[key] for key in V1_KEYS}
        if self._keys is not None:
            features["PublicKey"] = self._keys.public.hex()
        self._features_sent = True
        self._output.append(gob.encode(FEATURE_MAP, features))

    def _on_v1_features(self) -> bool:
        message = take_gob_message(self._buffer, MAX_HANDSHAKE_BYTES - len(self._definitions))
        if message is None:
            return False
        self._definitions += message
        if gob.is_definition(message):
            # A definition is kept until its value arrives, so that both are read together.
            return True
        raw: dict[str, str] = gob.decode(self._definitions, FEATURE_MAP)
        public = raw.get("PublicKey")
        features = parse_features({key: raw[key] for key in V1_KEYS if key in raw})
        self._check_encryption(requested=public is not None)
        sealer = opener = None
        if public is not None:
            self._derive_keys(_parse_public_key(public))
            self._session_key = key = self._session_keys[0]
            sealer = Sealer(key, sender_is_dialer=self._outbound)
            opener = Opener(key, sender_is_dialer=not self._outbound)
        self._complete_handshake(features, GobStreamCodec(sealer, opener))
        return True

    def _complete_handshake(self, features: Features, codec: MessageCodec) -> None:
        key = self._session_key
        self.result = HandshakeResult(
            version=self.version,
            features=features,
            connection_uid=self._conn_id ^ features.conn_id,
            session_key=key,
            ephemeral_keys=self._ephemeral_keys,
            password=b"" if key is None else self._passwords[self._session_keys.index(key)],
            codec=codec,
            leftover=bytes(self._buffer),
        )
        self._buffer.clear()


def _parse_public_key(text: str) -> bytes:
    try:
        key = bytes.fromhex(text)
    except ValueError as error:
        raise ProtocolError("peer sent an unusable public key") from error
    if len(key) != KEY_SIZE or len(text) != 2 * KEY_SIZE:
        raise ProtocolError("peer sent an unusable public key")
    return key
