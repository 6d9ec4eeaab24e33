"""Sleeve datagrams: the sender's name, then frames, each with its source and destination peer; plain or encrypted.

An encrypted (sealed) body follows an 8-byte sequence number, whose highest bit selects one of two counters: for packets
with DF, or without. PyNaCl's wrappers spend more time on copies and checks than on encryption, so its libsodium is
called directly, with our own buffers. Source: docs/protocol/sleeve.md, "Datagram" and "Encryption"; NaCl, secretbox.

Sans-IO.
"""

import struct
from collections.abc import Iterator
from functools import lru_cache

from nacl import bindings
from nacl._sodium import ffi, lib

from mesh.base.names import NAME_SIZE, PeerName, peer_name_to_bytes
from sleeve.path import FRAME_OVERHEAD, PLAIN_OVERHEAD, SEALED_OVERHEAD, DatagramError

FRAME_HEADER = struct.Struct(">6s6sH")
SEQUENCE = struct.Struct(">Q")
TAG_SIZE = 16
DF_BIT = 1 << 63
_COUNTER = DF_BIT - 1
SEALED_HEADER = NAME_SIZE + SEQUENCE.size
_DIALER = 0x80
_BUFFER_BYTES = 65536
WINDOW_BITS = 20
_WINDOW_BYTES = 1 << (WINDOW_BITS - 3)
_WINDOW_MASK = (1 << WINDOW_BITS) - 1
bindings.sodium_init()


@lru_cache(1024)
def frame_header(source: PeerName, destination: PeerName, size: int) -> bytes:
    """Encode the header of a frame in a datagram."""
    return FRAME_HEADER.pack(peer_name_to_bytes(source), peer_name_to_bytes(destination), size)


@lru_cache(1024)
def _decode_header(header: bytes) -> tuple[PeerName, PeerName, int]:
    """Decode the header of a frame. It is cached, since most frames have the same header as the previous one."""
    source, destination, size = FRAME_HEADER.unpack(header)
    return PeerName(int.from_bytes(source, "big")), PeerName(int.from_bytes(destination, "big")), size


def decode_frames(body: bytes) -> Iterator[tuple[PeerName, PeerName, bytes]]:
    """Yield (source, destination, frame) for each frame of a body. Raises DatagramError where it is malformed."""
    position, end = 0, len(body)
    while position < end:
        if end - position < FRAME_OVERHEAD:
            raise DatagramError(f"{end - position} octets of trailing garbage")
        source, destination, size = _decode_header(body[position : position + FRAME_OVERHEAD])
        position += FRAME_OVERHEAD
        if size > end - position:
            raise DatagramError(f"too short; expected frame of length {size}, got {end - position}")
        yield source, destination, body[position : position + size]
        position += size


class PlainSession:
    """Unencrypted datagrams. A body is a sequence of frames with their headers."""

    overhead = PLAIN_OVERHEAD
    encrypted = False

    def __init__(self, ourself: PeerName) -> None:
        self._prefix = peer_name_to_bytes(ourself)

    def seal(self, body: bytes, df: bool) -> bytes:
        """The datagram for a body."""
        return self._prefix + body

    def open(self, datagram: bytes) -> bytes | None:
        """The body of a peer's datagram; None if it is to be ignored. Raises DatagramError."""
        return datagram[NAME_SIZE:]

    def close(self) -> None:
        """Nothing to do: there is no key."""


class ReplayWindow:
    """Accepts every sequence number of one counter once, in any order, within two windows of 2^20.

    A block-wise window like that of RFC 6479, with Weave Net's sizes: two sets of bits, for the current window and the
    one before. Each takes 128 KiB, allocated with its first number. Source: docs/protocol/sleeve.md, "Replay window".
    """

    __slots__ = ("_current", "_number", "_previous")

    def __init__(self) -> None:
        self._number = 0
        self._current: bytearray | None = None
        self._previous: bytearray | None = None

    def accept(self, sequence: int) -> bool:
        """Record an authenticated number; False if it was seen before or is too old."""
        number = sequence >> WINDOW_BITS
        seen = self._current
        if number != self._number or seen is None:
            seen = self._select_window(number)
            if seen is None:
                return False
        offset = sequence & _WINDOW_MASK
        byte, bit = offset >> 3, 1 << (offset & 7)
        if seen[byte] & bit:
            return False
        seen[byte] |= bit
        return True

    def _select_window(self, number: int) -> bytearray | None:
        """Return the bitmap of a window, which becomes the current one if it is newer; None if it is too old."""
        if number > self._number:
            self._previous = self._current if number == self._number + 1 else None
            self._current = None
            self._number = number
        if number == self._number:
            self._current = self._current or bytearray(_WINDOW_BYTES)
            return self._current
        if number == self._number - 1:
            self._previous = self._previous or bytearray(_WINDOW_BYTES)
            return self._previous
        return None


class SealedSession:
    """Datagrams under a session key (32 bytes): one counter for packets with DF, one for those without."""

    overhead = SEALED_OVERHEAD
    encrypted = True

    def __init__(self, ourself: PeerName, key: bytes, *, outbound: bool) -> None:
        self._key = key
        # The next key before it is used, the previous key afterwards: datagrams overtake the messages of rekeying.
        self._other_key = b""
        self._sealed, self._opened = (ffi.new("unsigned char[]", _BUFFER_BYTES) for _ in "12")
        self._sealed_body = self._sealed + SEALED_HEADER
        self._sealed_view, self._opened_view = ffi.buffer(self._sealed), ffi.buffer(self._opened)
        self._sealed_view[:NAME_SIZE] = peer_name_to_bytes(ourself)
        self._nonce_out = bytes((_DIALER if outbound else 0,)) + bytes(15)
        self._nonce_in = bytes((0 if outbound else _DIALER,)) + bytes(15)
        self._sequence = {True: DF_BIT, False: 0}
        self._windows = {True: ReplayWindow(), False: ReplayWindow()}

    def seal(self, body: bytes, df: bool) -> bytes:
        """Encrypt a body into a datagram of at most 65535 bytes. Each call uses up a sequence number."""
        size = len(body)
        if size + SEALED_OVERHEAD > _BUFFER_BYTES:
            raise ValueError(f"a body of {size} bytes does not fit into a datagram")
        self._sealed_view[NAME_SIZE:SEALED_HEADER] = sequence = SEQUENCE.pack(self._sequence[df])
        self._sequence[df] += 1
        lib.crypto_secretbox_easy(self._sealed_body, body, size, self._nonce_out + sequence, self._key)
        datagram: bytes = self._sealed_view[: size + SEALED_OVERHEAD]
        return datagram

    def open(self, datagram: bytes) -> bytes | None:
        """Decrypt a datagram and return its body; None for a replay. Raises DatagramError."""
        size = len(datagram) - SEALED_HEADER
        if size < 0:
            size += SEQUENCE.size
            raise DatagramError(f"encrypted UDP packet too short; expected length >= {SEQUENCE.size}, got {size}")
        sequence = datagram[NAME_SIZE:SEALED_HEADER]
        nonce, sealed = self._nonce_in + sequence, datagram[SEALED_HEADER:]
        if size > _BUFFER_BYTES or (
            lib.crypto_secretbox_open_easy(self._opened, sealed, size, nonce, self._key)
            and (
                not self._other_key
                or lib.crypto_secretbox_open_easy(self._opened, sealed, size, nonce, self._other_key)
            )
        ):
            raise DatagramError("UDP packet decryption failed")
        number = int.from_bytes(sequence, "big")
        if not self._windows[number >= DF_BIT].accept(number & _COUNTER):
            return None
        body: bytes = self._opened_view[: size - TAG_SIZE]
        return body

    def accept_new_key(self, key: bytes) -> None:
        """Accept datagrams with this key, too. Sequence numbers continue, so that none is accepted twice."""
        self._other_key = key

    def send_with_new_key(self) -> None:
        self._key, self._other_key = self._other_key, self._key

    def forget_key(self) -> None:
        """Accept datagrams with the current key only."""
        self._other_key = b""

    def close(self) -> None:
        """Overwrite the key and the last plaintext."""
        self._key = bytes(len(self._key))
        self._other_key = b""
        self._opened_view[:] = bytes(_BUFFER_BYTES)


Session = PlainSession | SealedSession
