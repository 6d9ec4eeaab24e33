"""Sleeve's UDP sockets: one port for packets with and without DF; datagrams are sent and received in runs.

One socket for each address family serves both send paths, so that NAT sees one mapping. The socket option that sets DF
is changed when the next datagram needs it. Datagrams of one size pass to and from the kernel in one call if it supports
that (UDP_SEGMENT, UDP_GRO); the packets on the network are the same.
Source: docs/protocol/sleeve.md; ip(7), ipv6(7), udp(7).
"""

import asyncio
import contextlib
import errno
import socket
import struct
from collections import Counter
from collections.abc import Callable, Sequence
from ipaddress import ip_address
from typing import NamedTuple

from sleeve.link import Address

# Not in the socket module: <linux/in.h>, <linux/in6.h>, <linux/udp.h>, <asm-generic/socket.h>.
_IP_MTU_DISCOVER, _IP_MTU, _IP_PKTINFO = 10, 14, 8
_IPV6_MTU_DISCOVER, _IPV6_MTU, _IPV6_PKTINFO = 23, 24, 50
_SOL_UDP, _UDP_SEGMENT, _UDP_GRO = 17, 103, 104
_IP_RECVERR, _IPV6_RECVERR = 11, 25
# PROBE sets DF and ignores the kernel's cached path MTU, which would block larger probes for ten minutes.
_PMTUDISC_DONT, _PMTUDISC_PROBE = 0, 3
# The field ee_info of struct sock_extended_err.
_ERROR_MTU = struct.Struct("=8xI")
_ERROR_SPACE = 128
_SO_SNDBUFFORCE, _SO_RCVBUFFORCE = 32, 33
_PKTINFO4 = struct.Struct("=i4s4s")
_PKTINFO6 = struct.Struct("=16sI")
_SEGMENT = struct.Struct("=H")
_GRO_SIZE = struct.Struct("=i")
_GRO_SPACE = socket.CMSG_SPACE(_GRO_SIZE.size)
_BUFFER_BYTES = 4 << 20
_BATCH_DATAGRAMS = 64
_MAX_DATAGRAM = 65535
MAX_RUN = 65507
MAX_SEGMENTS = 64
_LARGEST_PAYLOAD = bytes(MAX_RUN)
# Errors of a send that may pass; the link's own time-out decides whether the link has failed.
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
_FULL = (errno.EAGAIN, errno.ENOBUFS)
# Kernels differ in the error for a source address that the host does not have.
_NOT_OURS = (errno.EINVAL, errno.ENETUNREACH, errno.EADDRNOTAVAIL)

Ancillary = tuple[int, int, bytes]


class Origin(NamedTuple):
    """The local address that a peer sends to: a host with several must answer from it."""

    address: str
    ancillary: list[Ancillary]


class Refused(NamedTuple):
    """The kernel refused a datagram. `path_mtu`: bytes of IP packet, if it was too big.

    `lasting`: the cause was not a full queue.
    """

    reason: str
    path_mtu: int | None = None
    lasting: bool = True


class UdpSocket:
    """The socket of one address family.

    `received(datagrams, source)` is called for each run, `batch_done` after a batch.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        sock: socket.socket,
        received: Callable[[Sequence[bytes], Address], None],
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
        self._discover = _IPV6_MTU_DISCOVER if self.v6 else _IP_MTU_DISCOVER
        self._any = ip_address(sock.getsockname()[0]).is_unspecified
        self._df: bool | None = None
        self._segments = True
        try:
            sock.setsockopt(_SOL_UDP, _UDP_GRO, 1)
        except OSError:
            # An older kernel: datagrams arrive one by one.
            counts["no-receive-offload"] = 1
        loop.add_reader(sock.fileno(), self._readable)

    def close(self) -> None:
        self._loop.remove_reader(self._sock.fileno())
        self._sock.close()

    def origin(self, local: str) -> Origin | None:
        """How to send from `local`; None if the socket is bound to one address, or `local` is not ours."""
        if not self._any or (":" in local) != self.v6:
            return None
        try:
            packed = socket.inet_pton(self._sock.family, local)
        except OSError:
            return None
        if self.v6:
            return Origin(local, [(self._level, _IPV6_PKTINFO, _PKTINFO6.pack(packed, 0))])
        return Origin(local, [(self._level, _IP_PKTINFO, _PKTINFO4.pack(0, packed, bytes(4)))])

    def send(self, run: list[bytes], to: Address, df: bool, origin: Origin | None, fits: int) -> Refused | None:
        """Send datagrams in order; returns the last refusal, or None.

        Only datagrams of up to `fits` bytes may be sent together, since the kernel has to fragment larger ones singly.
        """
        if df is not self._df:
            self._sock.setsockopt(self._level, self._discover, _PMTUDISC_PROBE if df else _PMTUDISC_DONT)
            self._df = df
        refused = None
        position = 0
        while position < len(run):
            count = self._equal(run, position) if self._segments and len(run[position]) <= fits else 1
            part = run[position : position + count]
            if count == 1 or not self._send_segments(part, to, origin):
                for datagram in part:
                    refused = self._send_one(datagram, to, origin) or refused
                    if refused is not None and refused.path_mtu is not None:
                        # The rest of this part is as large, so it would be refused, too.
                        break
            position += count
        return refused

    @staticmethod
    def _equal(run: list[bytes], start: int) -> int:
        """The number of datagrams from `start` on that fit one call. All have one size; the last may be shorter."""
        size = total = len(run[start])
        count = 1
        for datagram in run[start + 1 : start + MAX_SEGMENTS]:
            total += len(datagram)
            if len(datagram) > size or total > MAX_RUN:
                break
            count += 1
            if len(datagram) < size:
                break
        return count

    def _send_segments(self, part: list[bytes], to: Address, origin: Origin | None) -> bool:
        """Send several datagrams in one call. False if they must be sent singly, which also shows the error of each."""
        ancillary = [(_SOL_UDP, _UDP_SEGMENT, _SEGMENT.pack(len(part[0])))]
        if origin is not None:
            ancillary += origin.ancillary
        try:
            self._sock.sendmsg(part, ancillary, 0, to)
        except OSError as error:
            if error.errno in (errno.EIO, errno.ENOPROTOOPT, errno.EOPNOTSUPP):
                # The device cannot compute checksums, or the kernel does not know UDP_SEGMENT.
                self._segments = False
                self._counts["no-send-offload"] = 1
            return False
        return True

    def _send_one(self, datagram: bytes, to: Address, origin: Origin | None) -> Refused | None:
        try:
            if origin is None or not origin.ancillary:
                self._sock.sendto(datagram, to)
            else:
                self._sock.sendmsg((datagram,), origin.ancillary, 0, to)
        except OSError as error:
            if error.errno == errno.EMSGSIZE:
                local = origin.address if origin is not None and origin.ancillary else None
                return Refused("over-path-mtu", path_mtu(to, local))
            if error.errno in _NOT_OURS and origin is not None and origin.ancillary:
                # The source address may no longer be ours: let the kernel choose one.
                refused = self._send_one(datagram, to, None)
                if refused is None:
                    origin.ancillary.clear()
                return refused
            reason = _REASONS.get(error.errno or 0, "send-error")
            return Refused(reason, lasting=error.errno not in _FULL)
        return None

    def _readable(self) -> None:
        receive = self._sock.recvmsg
        handled = 0
        while handled < _BATCH_DATAGRAMS:
            try:
                data, ancillary, _, source = receive(_MAX_DATAGRAM, _GRO_SPACE)
            except BlockingIOError:
                break
            except OSError:
                # An ICMP error caused by an earlier packet. The send counted it, or the link's time-out will notice.
                self._counts["receive-error"] += 1
                handled += 1
                continue
            size = _GRO_SIZE.unpack(ancillary[0][2])[0] if ancillary else 0
            if 0 < size < len(data):
                datagrams = [data[position : position + size] for position in range(0, len(data), size)]
            else:
                datagrams = [data]
            self._received(datagrams, (source[0], source[1]))
            handled += len(datagrams)
        self._batch_done()


def path_mtu(to: Address, local: str | None) -> int | None:
    """The kernel's path MTU from a local address, in bytes of IP packet. Only a connected socket can read it."""
    v6 = ":" in to[0]
    level, option = (socket.IPPROTO_IPV6, _IPV6_MTU) if v6 else (socket.IPPROTO_IP, _IP_MTU)
    with socket.socket(socket.AF_INET6 if v6 else socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            if local is not None:
                probe.bind((local, 0))
            probe.connect(to)
            return probe.getsockopt(level, option)
        except OSError:
            return None


def interface_mtu(to: Address, local: str | None) -> int | None:
    """The MTU of the interface that leads to an address, in bytes; None if it takes every datagram, or without a route.

    The kernel reports it when it refuses a datagram. Nothing is sent: MSG_MORE holds the datagram until the close.
    """
    v6 = ":" in to[0]
    level = socket.IPPROTO_IPV6 if v6 else socket.IPPROTO_IP
    with socket.socket(socket.AF_INET6 if v6 else socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as probe:
        try:
            probe.setsockopt(level, _IPV6_MTU_DISCOVER if v6 else _IP_MTU_DISCOVER, _PMTUDISC_PROBE)
            probe.setsockopt(level, _IPV6_RECVERR if v6 else _IP_RECVERR, 1)
            if local is not None:
                probe.bind((local, 0))
            with contextlib.suppress(OSError):
                probe.sendto(_LARGEST_PAYLOAD, socket.MSG_MORE, to)
            _, ancillary, _, _ = probe.recvmsg(0, _ERROR_SPACE, socket.MSG_ERRQUEUE)
        except OSError:
            return None
    return int(_ERROR_MTU.unpack_from(ancillary[0][2])[0]) if ancillary else None


def sending_twin(sock: socket.socket) -> socket.socket:
    """A second socket on the address and port of a bound one, so that each send path has its own. Raises OSError.

    The port becomes shared only after it was bound exclusively. Arriving datagrams are spread over both sockets.
    """
    twin = socket.socket(sock.family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    try:
        for each in (sock, twin):
            each.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        if sock.family == socket.AF_INET6:
            twin.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        _enlarge(twin)
        twin.bind(sock.getsockname())
    except OSError:
        twin.close()
        raise
    return twin


def udp_sockets(host: str, port: int) -> list[socket.socket]:
    """Bound, non-blocking sockets: IPv4 and, if the host has it, IPv6; or the family of `host` only.

    Raises OSError if the port is taken.
    """
    families = [socket.AF_INET, socket.AF_INET6]
    if host:
        families = [socket.AF_INET6 if ip_address(host).version == 6 else socket.AF_INET]
    sockets: list[socket.socket] = []
    try:
        for family in families:
            try:
                sock = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
            except OSError:
                if family == socket.AF_INET6 and sockets:
                    continue
                raise
            sockets.append(sock)
            if family == socket.AF_INET6:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            _enlarge(sock)
            sock.bind((host, port))
    except OSError:
        for sock in sockets:
            sock.close()
        raise
    return sockets


def _enlarge(sock: socket.socket) -> None:
    for force, plain in ((_SO_SNDBUFFORCE, socket.SO_SNDBUF), (_SO_RCVBUFFORCE, socket.SO_RCVBUF)):
        try:
            sock.setsockopt(socket.SOL_SOCKET, force, _BUFFER_BYTES)
        except PermissionError:
            sock.setsockopt(socket.SOL_SOCKET, plain, _BUFFER_BYTES)
