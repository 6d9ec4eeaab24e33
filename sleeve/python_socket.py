"""The UDP sockets of `python_path`: one port for packets with and without DF.

One socket for each address family serves both send paths, so that NAT sees one mapping. The socket option that sets DF
is changed when the next datagram needs it. Datagrams of one size pass to and from the kernel in one call if it supports
UDP GSO and GRO; the packets on the network are the same. Without that, Python would be slower than Weave Net.
Source: docs/protocol/sleeve.md; ip(7), ipv6(7), udp(7).
"""

import asyncio
import errno
import socket
import struct
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from ipaddress import ip_address
from typing import NamedTuple

from sleeve.ecn import ECN_MASK, NOT_ECT
from sleeve.link import Address
from sleeve.udp import MAX_GSO_BYTES, path_mtu, set_df

# The socket module lacks these. See <linux/in.h>, <linux/in6.h>, <linux/udp.h>.
_IP_PKTINFO, _IPV6_PKTINFO = 8, 50
_SOL_UDP, _UDP_SEGMENT, _UDP_GRO = 17, 103, 104
_PKTINFO4 = struct.Struct("=i4s4s")
_PKTINFO6 = struct.Struct("=16sI")
_SEGMENT = struct.Struct("=H")
_GRO_SIZE = struct.Struct("=i")
# This is room for the size of GRO's segments, and the traffic class.
_CONTROL_SPACE = 2 * socket.CMSG_SPACE(_GRO_SIZE.size)
_BATCH_DATAGRAMS = 64
_MAX_DATAGRAM = 65535
MAX_SEGMENTS = 64
# Send errors that may be transient; the link's own timeout decides whether the link has failed.
_REASONS = {
    errno.EAGAIN: "send-queue-full",
    errno.ENOBUFS: "no-buffers",
    errno.EPERM: "refused-by-firewall",
    errno.ENETUNREACH: "network-unreachable",
    errno.EHOSTUNREACH: "host-unreachable",
    errno.ECONNREFUSED: "connection-refused",
    errno.ENETDOWN: "network-down",
    errno.EINVAL: "invalid-address",
    errno.EADDRNOTAVAIL: "address-not-available",
}
_QUEUE_FULL = (errno.EAGAIN, errno.ENOBUFS)
# Kernels differ in the error for a source address that the host does not have.
_BAD_SOURCE = (errno.EINVAL, errno.ENETUNREACH, errno.EADDRNOTAVAIL)

Ancillary = tuple[int, int, bytes]


class SourceAddress(NamedTuple):
    """The local address that a peer sends to: a multihomed host must answer from it."""

    address: str
    ancillary: list[Ancillary]


class SendFailure(NamedTuple):
    """A datagram that the kernel refused, with the path MTU (bytes of IP packet) if it was too big."""

    reason: str
    path_mtu: int | None = None
    persistent: bool = True  # the cause was not a full queue


class UdpSocket:
    """The socket of one address family.

    `received` gets the datagrams of each read, with their sender and ECN field; `batch_done` follows a batch.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        sock: socket.socket,
        received: Callable[[Sequence[bytes], Address, int], None],
        batch_done: Callable[[], None],
        counts: Counter[str],
    ) -> None:
        self._loop = loop
        self._sock = sock
        self._received = received
        self._batch_done = batch_done
        self._counts = counts
        self.v6 = sock.family == socket.AF_INET6
        self._level = socket.IPPROTO_IPV6 if self.v6 else socket.IPPROTO_IP
        self._bound_to_any = ip_address(sock.getsockname()[0]).is_unspecified
        self._df: bool | None = None
        self._ecn = NOT_ECT
        self._priority = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY)
        self._gso = True
        try:
            sock.setsockopt(_SOL_UDP, _UDP_GRO, 1)
        except OSError:
            # This kernel lacks UDP GRO, so datagrams arrive one by one.
            counts["no-receive-offload"] = 1
        loop.add_reader(sock.fileno(), self._on_readable)

    @property
    def raw(self) -> socket.socket:
        return self._sock

    def close(self) -> None:
        self._loop.remove_reader(self._sock.fileno())
        self._sock.close()

    def prepare_source(self, local: str) -> SourceAddress | None:
        """Prepare to send from `local`; None if the socket is bound to one address, or `local` is not ours."""
        if not self._bound_to_any or (":" in local) != self.v6:
            return None
        try:
            packed = socket.inet_pton(self._sock.family, local)
        except OSError:
            return None
        if self.v6:
            return SourceAddress(local, [(self._level, _IPV6_PKTINFO, _PKTINFO6.pack(packed, 0))])
        return SourceAddress(local, [(self._level, _IP_PKTINFO, _PKTINFO4.pack(0, packed, bytes(4)))])

    def set_ecn(self, ecn: int) -> None:
        """Set the ECN field of the next datagrams.

        IP_TOS resets the priority, by which the firewall knows the router. In a control message it would replace it.
        """
        if ecn != self._ecn and self._sock.fileno() >= 0:
            self._sock.setsockopt(self._level, socket.IPV6_TCLASS if self.v6 else socket.IP_TOS, ecn)
            self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, self._priority)
            self._ecn = ecn

    def send(
        self, batch: list[bytes], to: Address, df: bool, source: SourceAddress | None, max_segment: int
    ) -> SendFailure | None:
        """Send datagrams in order; returns the last failure, or None.

        Only datagrams of up to `max_segment` bytes may be sent together, since the kernel has to fragment larger ones
        singly.
        """
        if df is not self._df:
            set_df(self._sock, df)
            self._df = df
        failure = None
        position = 0
        while position < len(batch):
            count = (
                self._count_gso_segments(batch, position) if self._gso and len(batch[position]) <= max_segment else 1
            )
            segments = batch[position : position + count]
            if count == 1 or not self._send_segments(segments, to, source):
                for datagram in segments:
                    failure = self._send_datagram(datagram, to, source) or failure
                    if failure is not None and failure.path_mtu is not None:
                        # The rest of this part is as large, so it would be refused, too.
                        break
            position += count
        return failure

    @staticmethod
    def _count_gso_segments(batch: list[bytes], start: int) -> int:
        """Count the datagrams from `start` on that fit one GSO call. All have one size; the last may be shorter."""
        size = total = len(batch[start])
        count = 1
        for datagram in batch[start + 1 : start + MAX_SEGMENTS]:
            total += len(datagram)
            if len(datagram) > size or total > MAX_GSO_BYTES:
                break
            count += 1
            if len(datagram) < size:
                break
        return count

    def _send_segments(self, segments: list[bytes], to: Address, source: SourceAddress | None) -> bool:
        """Send several datagrams in one call. False if they must be sent singly, which also shows the error of each."""
        ancillary = [(_SOL_UDP, _UDP_SEGMENT, _SEGMENT.pack(len(segments[0])))]
        if source is not None:
            ancillary += source.ancillary
        try:
            self._sock.sendmsg(segments, ancillary, 0, to)
        except OSError as error:
            if error.errno in (errno.EIO, errno.ENOPROTOOPT, errno.EOPNOTSUPP):
                # The device cannot compute checksums, or the kernel does not know UDP_SEGMENT.
                self._gso = False
                self._counts["no-send-offload"] = 1
            return False
        return True

    def _send_datagram(self, datagram: bytes, to: Address, source: SourceAddress | None) -> SendFailure | None:
        try:
            if source is None:
                self._sock.sendto(datagram, to)
            else:
                self._sock.sendmsg((datagram,), source.ancillary, 0, to)
        except OSError as error:
            if error.errno == errno.EMSGSIZE:
                local = source.address if source is not None else None
                return SendFailure("over-path-mtu", path_mtu(to, local))
            if error.errno in _BAD_SOURCE and source is not None:
                # The source address may no longer be ours: let the kernel choose one.
                return self._send_datagram(datagram, to, None)
            reason = _REASONS.get(error.errno or 0, "send-error")
            return SendFailure(reason, persistent=error.errno not in _QUEUE_FULL)
        return None

    def _on_readable(self) -> None:
        receive = self._sock.recvmsg
        handled = 0
        while handled < _BATCH_DATAGRAMS:
            try:
                payload, ancillary, _, sender = receive(_MAX_DATAGRAM, _CONTROL_SPACE)
            except BlockingIOError:
                break
            except OSError:
                # This is an ICMP error caused by an earlier packet. The send counted it, or the link's timeout will
                # notice.
                self._counts["receive-error"] += 1
                handled += 1
                continue
            size, ecn = 0, NOT_ECT
            for level, _, value in ancillary:
                if level == _SOL_UDP:
                    (size,) = _GRO_SIZE.unpack(value)
                else:
                    ecn = int.from_bytes(value, sys.byteorder) & ECN_MASK
            if 0 < size < len(payload):
                datagrams = [payload[position : position + size] for position in range(0, len(payload), size)]
            else:
                datagrams = [payload]
            self._received(datagrams, (sender[0], sender[1]), ecn)
            handled += len(datagrams)
        self._batch_done()
