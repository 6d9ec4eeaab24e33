"""Receives the packets that class chains drop, from a group of nfnetlink_log.

The kernel delivers the first bytes of a packet and the prefix of the rule, which names direction and class. No daemon
is involved. Source: linux/netfilter/nfnetlink_log.h.
"""

import errno
import os
import socket
from collections.abc import Iterator
from dataclasses import dataclass

from linux.netlink.messages import ACK, ERRNO, ERROR, each_message, opened
from linux.nft.wire import NETLINK_NETFILTER, NftError, attribute, attributes, encode, text, u32

GROUP = 86
_CONFIG, _PACKET = 0x401, 0x400
_BIND = 1
_COMMAND, _MODE, _TIMEOUT, _THRESHOLD = 1, 2, 4, 5
_COPY_PACKET = 2
_PAYLOAD, _PREFIX = 9, 10
_SO_RCVBUFFORCE = 33
_BUFFER_BYTES = 1 << 20
_NFGENMSG = 4
# The kernel may collect packets for this time (unit 0.01 s) and deliver several at once.
_FLUSH_HUNDREDTHS = 10
_ANSWER_LIMIT_S = 5.0


@dataclass(frozen=True, slots=True)
class Logged:
    """A dropped packet's first bytes, beginning with the IP header, and the prefix of the rule that dropped it."""

    prefix: str
    packet: bytes


class PacketLog:
    """A group of nfnetlink_log, as a non-blocking socket for an event loop, in the namespace of the creating thread.

    `lost` counts how often the socket's buffer overflowed.
    """

    def __init__(self, group: int = GROUP, snaplen: int = 96) -> None:
        """Raises NftError: EBUSY if another program uses the group."""
        self.lost = 0
        self._sock = opened(NETLINK_NETFILTER, _ANSWER_LIMIT_S)
        try:
            self._sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER_BYTES)
            self._ask(group, attribute(_COMMAND, bytes((_BIND,))))
            mode = attribute(_MODE, snaplen.to_bytes(4, "big") + bytes((_COPY_PACKET, 0)))
            self._ask(group, mode + u32(_TIMEOUT, _FLUSH_HUNDREDTHS) + u32(_THRESHOLD, 32))
            self._sock.setblocking(False)
        except BaseException:
            self._sock.close()
            raise

    def fileno(self) -> int:
        """The socket's descriptor: readable when packets wait."""
        return self._sock.fileno()

    def close(self) -> None:
        """Leave the group and close the socket."""
        self._sock.close()

    def read(self) -> Iterator[Logged]:
        """The packets dropped since the last call."""
        while True:
            try:
                datagram = self._sock.recv(1 << 17)
            except (BlockingIOError, InterruptedError):
                return
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
                self.lost += 1
                continue
            for kind, _flags, _sequence, payload in each_message(datagram):
                if kind == _PACKET:
                    said = dict(attributes(payload[_NFGENMSG:]))
                    yield Logged(text(said.get(_PREFIX, b"")), said.get(_PAYLOAD, b""))

    def _ask(self, group: int, body: bytes) -> None:
        self._sock.send(encode(_CONFIG, ACK, 1, 0, group, body))
        for kind, _flags, _sequence, payload in each_message(self._sock.recv(1 << 16)):
            number = -ERRNO.unpack_from(payload)[0] if kind == ERROR else 0
            if number:
                raise NftError(f"unable to listen to packet log group {group}: {os.strerror(number)}", number)
