"""Receives the packets that a rule passes to an NFQUEUE queue, and lets them continue unchanged.

The queue fails open: a packet that finds it full continues at once. The kernel drops waiting packets when the last
descriptor of the socket is closed, and when any netfilter hook of the namespace is removed. It segments a super-frame
before it queues it. Source: linux/netfilter/nfnetlink_queue.h.
"""

import errno
import os
import socket
from typing import NamedTuple, Self

from linux.netlink import codec
from linux.netlink.session import Session
from linux.nft.wire import as_nft_error

_MSG_PACKET, _MSG_CONFIG, _MSG_VERDICT_BATCH = 0x300, 0x302, 0x303
_CFG_CMD, _CFG_PARAMS, _CFG_QUEUE_MAXLEN, _CFG_MASK, _CFG_FLAGS = 1, 2, 3, 4, 5
_CMD_BIND, _COPY_PACKET, _FAIL_OPEN = 1, 2, 1
_NFQA_PACKET_HDR, _NFQA_VERDICT_HDR, _NFQA_PAYLOAD = 1, 2, 10
_NF_ACCEPT = 1
_MAX_PACKET_BYTES = 0xFFFF
_DATAGRAM_BYTES = _MAX_PACKET_BYTES + 4096
_BUFFER_BYTES = 4 << 20
_STATISTICS = "/proc/thread-self/net/netfilter/nfnetlink_queue"


class QueuedPacket(NamedTuple):
    """A waiting packet from its IP header on. IDs are consecutive, modulo 2**32."""

    packet_id: int
    packet: bytes


class PacketQueue:
    """The socket of a queue. Several processes may share it; no method blocks. Errors are raised as OSError."""

    def __init__(self, number: int, bound: socket.socket) -> None:
        self._number = number
        self._socket = bound

    @classmethod
    def bind(cls, number: int) -> Self:
        """Create a queue of length 0. Raises NftError, with EPERM if another program has this number."""
        session = Session(codec.NETLINK_NETFILTER)
        options = (
            codec.attribute(_CFG_CMD, bytes((_CMD_BIND, 0, 0, 0))),
            codec.attribute(_CFG_PARAMS, _MAX_PACKET_BYTES.to_bytes(4, "big") + bytes((_COPY_PACKET,))),
            codec.be32(_CFG_QUEUE_MAXLEN, 0),
            codec.be32(_CFG_MASK, _FAIL_OPEN),
            codec.be32(_CFG_FLAGS, _FAIL_OPEN),
        )
        try:
            with as_nft_error(f"unable to bind NFQUEUE {number}"):
                session.reserve_buffers(_BUFFER_BYTES)
                session.execute(_MSG_CONFIG, codec.encode_nfgenmsg(0, number) + b"".join(options))
        except BaseException:
            session.close()
            raise
        return cls(number, session.socket)

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        self._socket.close()

    def set_length(self, packets: int) -> None:
        """Limit the number of waiting packets. With 0 all new ones pass."""
        self._send(_MSG_CONFIG, codec.be32(_CFG_QUEUE_MAXLEN, packets))

    def read_packets(self, limit: int) -> list[QueuedPacket]:
        """Return the oldest unread packets, at most `limit`."""
        packets: list[QueuedPacket] = []
        while len(packets) < limit:
            try:
                datagram = self._socket.recv(_DATAGRAM_BYTES, socket.MSG_DONTWAIT)
            except BlockingIOError:
                break
            except OSError as error:
                # The packets that overflowed the buffer have passed.
                if error.errno != errno.ENOBUFS:
                    raise
                continue
            # Other messages are errors for verdicts on packets that the kernel has dropped meanwhile.
            for kind, _, _, payload in codec.split_messages(datagram):
                if kind == _MSG_PACKET:
                    attributes = codec.parse_attributes(payload, codec.NFGENMSG_SIZE)
                    packet_id = codec.decode_be(attributes[_NFQA_PACKET_HDR][:4])
                    packets.append(QueuedPacket(packet_id, attributes.get(_NFQA_PAYLOAD, b"")))
        return packets

    def accept_through(self, packet_id: int) -> None:
        """Let this packet and all older ones continue, in order."""
        verdict = _NF_ACCEPT.to_bytes(4, "big") + packet_id.to_bytes(4, "big")
        self._send(_MSG_VERDICT_BATCH, codec.attribute(_NFQA_VERDICT_HDR, verdict))

    def bypass(self) -> None:
        """Let all waiting and future packets continue, including those that another process has read."""
        self.set_length(0)
        # The kernel compares IDs modulo 2**32, so this covers a packet that is being queued right now.
        self.accept_through((self._read_statistics()[1] + 2**30) % 2**32)
        while self.read_packets(1):
            pass

    def find_oldest(self) -> int | None:
        """Return the ID of the packet that has waited longest, if any waits."""
        waiting, last_id = self._read_statistics()
        return (last_id - waiting + 1) % 2**32 if waiting else None

    def _read_statistics(self) -> tuple[int, int]:
        """Return the number of waiting packets and the last ID."""
        with open(_STATISTICS, "rb") as lines:
            for fields in map(bytes.split, lines):
                if int(fields[0]) == self._number:
                    return int(fields[2]), int(fields[7])
        raise OSError(errno.ENOENT, os.strerror(errno.ENOENT), f"queue {self._number} in {_STATISTICS}")

    def _send(self, kind: int, attributes: bytes) -> None:
        self._socket.send(codec.encode_request(kind, 0, 0, codec.encode_nfgenmsg(0, self._number) + attributes))
