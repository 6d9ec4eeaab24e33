"""The DNS server's UDP transport.

Queries are received and responses are sent in batches, since a system call or a turn of the event loop costs as much
as a response. A socket on the wildcard address responds from the address that was queried. Source: ip(7), ipv6(7).
"""

import asyncio
import errno
import socket
from collections import Counter
from collections.abc import Callable
from functools import partial
from ipaddress import ip_address
from typing import Any

from dns.clients import COST_FAST_PATH, COST_SLOW_PATH, ClientPolicy, pack_address
from dns.message import EDNS_PAYLOAD_BYTES, MAX_QUERY_BYTES, TRUNCATED
from dns.mmsg import Batch

# The socket module lacks this. See <linux/in.h>.
_IP_PKTINFO = 8
_BATCH_DATAGRAMS = 64
_BUFFER_BYTES = 1 << 20
_BIND_ATTEMPTS = 16


class UdpClient:
    """The client of one query (`dns.interfaces.DnsClient`). `source` tells the server where to send the response."""

    __slots__ = ("_server", "_source", "address")
    tcp = False

    def __init__(self, server: UdpServer, address: bytes, source: Any) -> None:
        self.address = address
        self._server = server
        self._source = source

    def send(self, response: bytes) -> None:
        self._server.send(response, self._source)


class UdpServer:
    """Serves one bound socket. `fast_path` returns a response if it can; `slow_path` gets the other datagrams.

    `only_client`: the packed address that all datagrams count for, whatever their source.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        sock: socket.socket,
        fast_path: Callable[[bytes, bytes], bytes | None],
        slow_path: Callable[[bytes, UdpClient], object],
        clients: ClientPolicy,
        counts: Counter[str],
        only_client: bytes = b"",
    ) -> None:
        self._only_client = only_client
        self._loop = loop
        self._sock = sock
        self._fast_path = fast_path
        self._slow_path = slow_path
        self._clients = clients
        self._counts = counts
        self._closed = False
        self._wildcard = ip_address(sock.getsockname()[0]).is_unspecified
        if self._wildcard and sock.family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        elif self._wildcard:
            sock.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)
        self._batch = Batch(sock, _BATCH_DATAGRAMS, max(MAX_QUERY_BYTES, EDNS_PAYLOAD_BYTES))
        # Responses with their destinations; None while no call of `_flush_responses` is due.
        self._outbox: list[tuple[bytes, bytes]] | None = None
        self._in_burst = False
        loop.add_reader(sock.fileno(), self._read_with_destination if self._wildcard else self._read_batch)

    def stop_reading(self) -> None:
        if not self._closed:
            self._loop.remove_reader(self._sock.fileno())

    def close(self) -> None:
        if not self._closed:
            self._flush_responses()
            self.stop_reading()
            self._closed = True
            self._sock.close()

    def send(self, response: bytes, source: Any) -> None:
        """Send a response, possibly long after its query. While queries come in bursts, responses leave in batches."""
        if self._closed:
            return
        if response[2] & TRUNCATED >> 8:
            self._counts["truncated"] += 1
        if self._wildcard:
            address, ancillary = source
            try:
                self._sock.sendmsg((response,), ancillary, 0, address)
            except OSError as error:
                self._count_send_error(error.errno or 0)
        elif self._outbox is None:
            self._outbox = [(response, source)]
            if self._in_burst:
                self._loop.call_soon(self._flush_responses)
            else:
                self._flush_responses()
        else:
            self._outbox.append((response, source))

    def _flush_responses(self) -> None:
        outbox, self._outbox = self._outbox, None
        for code in self._batch.send(outbox or []):
            self._count_send_error(code)

    def _count_send_error(self, code: int) -> None:
        self._counts[f"send-{errno.errorcode.get(code, 'error')}"] += 1

    def _read_batch(self) -> None:
        try:
            datagrams = self._batch.receive()
        except OSError as error:
            if error.errno != errno.EAGAIN:
                # This is the ICMP error for an earlier response, whose client is gone.
                self._counts["receive-error"] += 1
            return
        self._counts["udp-queries"] += len(datagrams)
        self._in_burst = len(datagrams) > 1
        by_client: dict[bytes, list[tuple[bytes, bytes]]] = {}
        for datagram in datagrams:
            by_client.setdefault(self._only_client or datagram[1][self._batch.host], []).append(datagram)
        self._answer_batch(by_client)

    def _answer_batch(self, by_client: dict[bytes, list[tuple[bytes, bytes]]]) -> None:
        if self._closed:
            return
        fast_path, admit = self._fast_path, self._clients.admit
        outbox = self._outbox = self._outbox or []
        try:
            for client, queries in by_client.items():
                if not admit(client, COST_FAST_PATH, len(queries)):
                    self._clients.defer(client, partial(self._answer_batch, {client: queries}))
                    continue
                misses = []
                for query, source in queries:
                    response = fast_path(query, client)
                    if response is not None:
                        outbox.append((response, source))
                    else:
                        misses.append((query, UdpClient(self, client, source)))
                if misses and admit(client, COST_SLOW_PATH, len(misses)):
                    for query, udp_client in misses:
                        self._slow_path(query, udp_client)
        finally:
            self._flush_responses()

    def _read_with_destination(self) -> None:
        space = socket.CMSG_SPACE(20)
        for _ in range(_BATCH_DATAGRAMS):
            try:
                query, ancillary, _flags, address = self._sock.recvmsg(MAX_QUERY_BYTES, space)
            except BlockingIOError:
                return
            except OSError:
                self._counts["receive-error"] += 1
                continue
            self._counts["udp-queries"] += 1
            self._answer_with_destination(query, address, ancillary)

    def _answer_with_destination(self, query: bytes, address: Any, ancillary: list[tuple[int, int, bytes]]) -> None:
        client = pack_address(address[0])
        if not self._clients.admit(client, COST_FAST_PATH):
            self._clients.defer(client, partial(self._answer_with_destination, query, address, ancillary))
            return
        source = address, [_reverse_pktinfo(*message) for message in ancillary]
        response = self._fast_path(query, client)
        if response is not None:
            self.send(response, source)
        elif not self._closed and self._clients.admit(client, COST_SLOW_PATH):
            self._slow_path(query, UdpClient(self, client, source))


def _reverse_pktinfo(level: int, kind: int, value: bytes) -> tuple[int, int, bytes]:
    """Turn a query's packet information into that of its response, which must leave from the queried address."""
    if level == socket.IPPROTO_IP and kind == _IP_PKTINFO:
        # The fields of in_pktinfo are the interface, the address to send from, and the address in the header.
        return level, kind, bytes(4) + value[4:8] + bytes(4)
    return level, kind, value


def open_server_sockets(host: str, port: int) -> tuple[socket.socket, socket.socket]:
    """A bound UDP socket and a listening TCP socket on one port; 0 chooses a port free for both. Raises OSError."""
    attempts = 1 if port else _BIND_ATTEMPTS
    while True:
        udp = _bind_socket(host, port, socket.SOCK_DGRAM)
        attempts -= 1
        try:
            tcp = _bind_socket(host, udp.getsockname()[1], socket.SOCK_STREAM)
            tcp.listen(128)
        except OSError:
            udp.close()
            if not attempts:
                raise
        else:
            return udp, tcp


def is_address_missing(host: str) -> bool:
    """Whether this host lacks an address. A socket stays bound to one that was removed, and receives nothing."""
    try:
        _bind_socket(host, 0, socket.SOCK_DGRAM).close()
    except OSError as error:
        return error.errno == errno.EADDRNOTAVAIL
    return False


def _bind_socket(host: str, port: int, kind: int) -> socket.socket:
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
