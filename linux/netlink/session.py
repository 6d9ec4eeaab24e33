"""The netlink socket that all protocols use, for requests, dumps, batches and notifications.

The socket belongs to the network namespace in which it was opened, whichever thread uses it later. A session handles
one request at a time and matches replies by sequence number, so leftovers of a failed request are skipped. The kernel's
errors are raised as OSError, including an error that ends a dump in NLMSG_DONE. Source: netlink(7).
"""

import errno
import os
import socket
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple, Self

from linux.netlink import codec
from linux.netlink.codec import NLM_F_ACK, NLM_F_DUMP, NLM_F_DUMP_INTR, NLMSG_DONE, NLMSG_ERROR, NLMSG_OVERRUN

# A netlink reply normally arrives within microseconds.
_NETLINK_TIMEOUT_S = 5.0
# How long a dump is repeated while concurrent changes keep interrupting it.
DUMP_RETRY_S = 5.0
NETLINK_LISTEN_ALL_NSID, NETLINK_CAP_ACK, NETLINK_EXT_ACK, NETLINK_GET_STRICT_CHK = 8, 10, 11, 12
_SOL_NETLINK, _NETLINK_ADD_MEMBERSHIP = 270, 1
_SO_SNDBUFFORCE, _SO_RCVBUFFORCE = 32, 33
_DATAGRAM_BYTES = 1 << 16
_NSID_BYTES = socket.CMSG_SPACE(4)
_MAX_SEQUENCE = 0x7FFFFFFF

# Message type, flags and payload.
Request = tuple[int, int, bytes]
# Returns a datagram without the messages that are not wanted.
Prefilter = Callable[[bytes], bytes]


class Notification(NamedTuple):
    """An unsolicited message."""

    kind: int  # NLMSG_OVERRUN if the socket overflowed and messages were lost
    payload: bytes
    nsid: int | None = None  # the namespace that the message came from, if NETLINK_LISTEN_ALL_NSID is set


class BatchError(OSError):
    """The kernel refused the request at `position` in a batch."""

    def __init__(self, code: int, explanation: str, position: int) -> None:
        super().__init__(code, os.strerror(code) + (f" ({explanation})" if explanation else ""))
        self.position = position


class Session:
    """A netlink socket in the calling thread's namespace. Raises OSError if the kernel lacks the protocol."""

    def __init__(self, protocol: int, timeout_s: float = _NETLINK_TIMEOUT_S, port: int = 0) -> None:
        """Open the socket.

        The kernel chooses the port ID unless one is given; if that is taken, the error is EADDRINUSE.
        """
        self.socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, protocol)
        # Python's own timeout would add a poll(2) to every send and receive.
        timeval = struct.pack("ll", *divmod(round(timeout_s * 1e6), 10**6))
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, timeval)
        try:
            self.socket.bind((port, 0))
        except OSError:
            self.socket.close()
            raise
        self._sequence = 0
        self._buffer_bytes = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        self.socket.close()

    def fileno(self) -> int:
        return self.socket.fileno()

    def set_option(self, option: int, value: int) -> None:
        self.socket.setsockopt(_SOL_NETLINK, option, value)

    def reserve_buffers(self, size: int) -> None:
        """Enlarge the send and receive buffers to `size` bytes. The sysctl limits apply only in a user namespace."""
        if size > self._buffer_bytes:
            for forced, limited in (_SO_SNDBUFFORCE, socket.SO_SNDBUF), (_SO_RCVBUFFORCE, socket.SO_RCVBUF):
                try:
                    self.socket.setsockopt(socket.SOL_SOCKET, forced, size)
                except PermissionError:
                    self.socket.setsockopt(socket.SOL_SOCKET, limited, size)
            self._buffer_bytes = size

    # --- requests ---

    def query(self, kind: int, payload: bytes, flags: int = 0) -> bytes:
        """Send a request and return the payload of its only reply."""
        reply_kind, _, _, reply = next(self._exchange_messages([(kind, flags, payload)]))
        if reply_kind == NLMSG_ERROR:
            _raise_on_error(reply)
        return reply

    def execute(self, kind: int, payload: bytes, flags: int = 0) -> None:
        """Send a request that changes something, and wait for its acknowledgement."""
        self.query(kind, payload, flags | NLM_F_ACK)

    def try_execute(self, kind: int, payload: bytes, flags: int = 0, *, tolerate: int) -> bool:
        """Call `execute`, and return False if it fails with the error number `tolerate`."""
        try:
            self.execute(kind, payload, flags)
        except OSError as error:
            if error.errno != tolerate:
                raise
            return False
        return True

    def execute_batch(self, requests: Sequence[Request]) -> None:
        """Send requests in one datagram. Exactly one of them must have NLM_F_ACK. Raises BatchError, OSError."""
        _, flags, position, reply = next(
            reply for reply in self._exchange_messages(requests) if reply[0] == NLMSG_ERROR
        )
        if code := codec.decode_errno(reply):
            # The errors of the other requests would fill the receive buffer.
            self.drain()
            raise BatchError(code, codec.decode_extended_ack(flags, reply), position)

    def dump(self, kind: int, payload: bytes) -> list[bytes]:
        """List all objects of a kind and return their payloads.

        The kernel marks a dump as inconsistent if objects change meanwhile; it is then repeated for a while.
        """
        deadline = time.monotonic() + DUMP_RETRY_S
        while True:
            replies, interrupted = [], False
            for reply_kind, flags, _, reply in self._exchange_messages([(kind, NLM_F_DUMP, payload)]):
                interrupted |= bool(flags & NLM_F_DUMP_INTR)
                if reply_kind in (NLMSG_DONE, NLMSG_ERROR):
                    _raise_on_error(reply)
                    break
                replies.append(reply)
            if not interrupted:
                return replies
            if time.monotonic() > deadline:
                raise OSError(errno.EINTR, "concurrent changes kept interrupting the netlink dump")

    def stream_dump(self, kind: int, payload: bytes, prefilter: Prefilter = bytes) -> Iterator[bytes]:
        """Yield the payloads of a dump as they arrive, without repeating it. Send no other request meanwhile."""
        # The kernel starts no dump before an abandoned one has been read.
        self.drain()
        for reply_kind, _, _, reply in self._exchange_messages([(kind, NLM_F_DUMP, payload)], prefilter):
            if reply_kind in (NLMSG_DONE, NLMSG_ERROR):
                _raise_on_error(reply)
                return
            yield reply

    def _exchange_messages(
        self, requests: Sequence[Request], prefilter: Prefilter = bytes
    ) -> Iterator[tuple[int, int, int, bytes]]:
        """Send requests, then yield type, flags, position of the request, and payload of each reply."""
        first = 1 if self._sequence + len(requests) > _MAX_SEQUENCE else self._sequence + 1
        self._sequence = first + len(requests) - 1
        numbered = enumerate(requests, first)
        self.socket.send(b"".join([codec.encode_request(kind, flags, n, body) for n, (kind, flags, body) in numbered]))
        while True:
            try:
                datagram = self.socket.recv(_DATAGRAM_BYTES)
            except BlockingIOError:
                raise TimeoutError(errno.ETIMEDOUT, "the kernel did not answer a netlink request") from None
            except OSError as error:
                # A batch can cause more errors than the buffer holds. The first ones can still be read.
                if error.errno != errno.ENOBUFS:
                    raise
                continue
            for kind, flags, sequence, payload in codec.split_messages(prefilter(datagram)):
                if first <= sequence <= self._sequence:
                    yield kind, flags, sequence - first, payload

    # --- notifications ---

    def subscribe(self, *groups: int) -> None:
        """Join multicast groups. The descriptor then becomes readable whenever notifications are waiting."""
        for group in groups:
            self.set_option(_NETLINK_ADD_MEMBERSHIP, group)

    def read_notifications(self) -> Iterator[Notification]:
        """Yield the messages that are waiting, without blocking."""
        while True:
            try:
                datagram, ancillary, _, _ = self.socket.recvmsg(_DATAGRAM_BYTES, _NSID_BYTES, socket.MSG_DONTWAIT)
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
                yield Notification(NLMSG_OVERRUN, b"")
                continue
            nsid = codec.decode_u32(ancillary[0][2]) if ancillary else None
            for kind, _, _, payload in codec.split_messages(datagram):
                yield Notification(kind, payload, nsid)

    def drain(self) -> bool:
        """Discard the messages that are waiting, and return whether there were any."""
        return sum(1 for _ in self.read_notifications()) > 0


def _raise_on_error(payload: bytes) -> None:
    if code := codec.decode_errno(payload):
        raise OSError(code, os.strerror(code))
