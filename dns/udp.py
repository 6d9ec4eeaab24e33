"""The DNS server's UDP side: answers most datagrams at once.

A readable socket is emptied in a loop, since each turn of the event loop costs as much as an answer. If the socket is
bound to no particular address, answers are sent from the address that was asked. Source: ip(7), ipv6(7).
"""

import asyncio
import errno
import socket
from collections import Counter
from collections.abc import Callable, Iterable
from ipaddress import ip_address
from itertools import count, repeat
from typing import Any

from dns.clients import COST_KEPT, COST_OTHER, Clients, packed
from dns.message import MAX_QUERY_BYTES, MIN_SIZE, TRUNCATED
from dns.mmsg import Batch

# Not in the socket module: <linux/in.h>.
_IP_PKTINFO = 8
_BATCH_DATAGRAMS = 64
_BUFFER_BYTES = 1 << 20
_ATTEMPTS = 16

Quick = Callable[[bytes, bytes], bytes | None]
Ancillary = list[tuple[int, int, bytes]]


class UdpClient:
    """The client of one datagram (`dns.interfaces.Client`)."""

    __slots__ = ("_ancillary", "_server", "_source", "address")
    tcp = False

    def __init__(self, server: "UdpServer", address: bytes, source: Any, ancillary: Ancillary) -> None:
        self.address = address
        self._server = server
        self._source = source
        self._ancillary = ancillary

    def send(self, reply: bytes) -> None:
        self._server.send(reply, self._source, self._ancillary)


class UdpServer:
    """One bound socket. `quick` answers at once if it can; `slow` gets the other datagrams, with their client.

    `only_client`: the packed address that all datagrams count for, whatever their source.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        sock: socket.socket,
        quick: Quick,
        slow: Callable[[bytes, UdpClient], object],
        clients: Clients,
        counts: Counter[str],
        only_client: bytes = b"",
    ) -> None:
        self._only_client = only_client
        self._loop = loop
        self._sock = sock
        self._quick = quick
        self._slow = slow
        self._clients = clients
        self._counts = counts
        self._closed = False
        self._any = ip_address(sock.getsockname()[0]).is_unspecified
        if self._any and sock.family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        elif self._any:
            sock.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)
        # Kept answers fit the smallest size that every client accepts.
        self._batch = Batch(sock, _BATCH_DATAGRAMS, MAX_QUERY_BYTES, MIN_SIZE)
        loop.add_reader(sock.fileno(), self._read_with_destination if self._any else self._read)

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            self._loop.remove_reader(self._sock.fileno())
            self._sock.close()

    def send(self, reply: bytes, source: Any, ancillary: Ancillary) -> None:
        """Send an answer, possibly long after the query."""
        if self._closed:
            return
        if reply[2] & TRUNCATED >> 8:
            self._counts["truncated"] += 1
        try:
            if self._any:
                self._sock.sendmsg((reply,), ancillary, 0, source)
            else:
                self._batch.send_to(reply, source)
        except OSError as error:
            self._counts[f"send-{errno.errorcode.get(error.errno or 0, 'error')}"] += 1

    def _read(self) -> None:
        batch, quick = self._batch, self._quick
        try:
            datagrams = batch.receive()
        except OSError as error:
            if error.errno != errno.EAGAIN:
                # An ICMP error of an earlier answer: that client is gone.
                self._counts["receive-error"] += 1
            return
        self._counts["udp-queries"] += len(datagrams)
        admit = self._clients.admit
        clients = [self._only_client] if self._only_client else batch.clients(len(datagrams))
        asked: Iterable[tuple[int, bytes, bytes]]
        if len(clients) > 1:
            asked = [one for one in zip(count(), datagrams, clients) if admit(one[2], COST_KEPT)]
        elif admit(clients[0], COST_KEPT, len(datagrams)):
            asked = zip(count(), datagrams, repeat(clients[0]))
        else:
            return
        for number, datagram, client in asked:
            reply = quick(datagram, client)
            if reply is not None:
                batch.answer(number, reply)
            elif admit(client, COST_OTHER):
                self._slow(datagram, UdpClient(self, client, batch.source(number), []))
        for code in batch.send():
            self._counts[f"send-{errno.errorcode.get(code, 'error')}"] += 1

    def _read_with_destination(self) -> None:
        space = socket.CMSG_SPACE(20)
        for _ in range(_BATCH_DATAGRAMS):
            try:
                datagram, received, _flags, source = self._sock.recvmsg(MAX_QUERY_BYTES, space)
            except BlockingIOError:
                return
            except OSError:
                self._counts["receive-error"] += 1
                continue
            self._counts["udp-queries"] += 1
            client = packed(source[0])
            if not self._clients.admit(client, COST_KEPT):
                continue
            ancillary = [_asked_address(level, kind, value) for level, kind, value in received]
            reply = self._quick(datagram, client)
            if reply is not None:
                self.send(reply, source, ancillary)
            elif self._clients.admit(client, COST_OTHER):
                self._slow(datagram, UdpClient(self, client, source, ancillary))


def _asked_address(level: int, kind: int, value: bytes) -> tuple[int, int, bytes]:
    """Turn a datagram's address information around, so that the answer leaves from the address that was asked."""
    if level == socket.IPPROTO_IP and kind == _IP_PKTINFO:
        # in_pktinfo: interface, address to send from, address in the header.
        return level, kind, bytes(4) + value[4:8] + bytes(4)
    return level, kind, value


def server_sockets(host: str, port: int) -> tuple[socket.socket, socket.socket]:
    """A bound UDP socket and a listening TCP socket on one port; 0 chooses a port free for both. Raises OSError."""
    attempts = 1 if port else _ATTEMPTS
    while True:
        udp = _bound(host, port, socket.SOCK_DGRAM)
        attempts -= 1
        try:
            tcp = _bound(host, udp.getsockname()[1], socket.SOCK_STREAM)
            tcp.listen(128)
        except OSError:
            udp.close()
            if not attempts:
                raise
        else:
            return udp, tcp


def _bound(host: str, port: int, kind: int) -> socket.socket:
    # Only getaddrinfo resolves the scope of an address like `fe80::1%eth0`.
    flags = socket.AI_NUMERICHOST | socket.AI_NUMERICSERV
    family, _, _, _, address = socket.getaddrinfo(host, port, type=kind, flags=flags)[0]
    sock = socket.socket(family, kind | socket.SOCK_NONBLOCK)
    try:
        if kind == socket.SOCK_STREAM:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        else:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER_BYTES)
        sock.bind(address)
    except OSError:
        sock.close()
        raise
    return sock
