"""Upstream servers for tests: simulated ones around a forwarder, and a real one on loopback."""

import asyncio
import logging
import os
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from dnslib import DNSRecord

from dns.forwarder import QueryForwarder
from dns.message import parse_query
from dns.resolv_conf import UpstreamServer
from dns.udp import open_server_sockets
from tests.dns.messages import make_query, make_response
from tests.mesh.sim import Clock

ONE, TWO = UpstreamServer("192.0.2.1"), UpstreamServer("192.0.2.2")


@dataclass(eq=False)
class FakeClient:
    """A client (`dns.interfaces.DnsClient`)."""

    tcp: bool = False
    address: bytes = b"\x0a\0\0\1"
    replies: list[bytes] = field(default_factory=list)

    def send(self, reply: bytes) -> None:
        self.replies.append(reply)

    @property
    def reply(self) -> DNSRecord:
        (reply,) = self.replies
        return DNSRecord.parse(reply)


class ForwarderHarness:
    """A forwarder, and what it sends (`dns.forwarder.Upstream`). Probes for loops are apart."""

    def __init__(self, *servers: UpstreamServer, timeout: float = 5.0) -> None:
        self.clock = Clock()
        self.sent: list[tuple[UpstreamServer, bytes]] = []
        self.probes: list[tuple[UpstreamServer, bytes]] = []
        self.tcp: list[tuple[UpstreamServer, bytes, Callable[[bytes | None], None]]] = []
        self.counts: Counter[str] = Counter()
        self.charged: Counter[bytes] = Counter()
        self.ports: set[int] = set()
        self.forwarder = QueryForwarder(
            self,
            self.clock,
            timeout=timeout,
            entropy=os.urandom,
            counts=self.counts,
            log=logging.getLogger("dns"),
            charge=lambda client, size: self.charged.update({client: size}),
        )
        self.forwarder.set_servers(servers)

    def release(self, number: int) -> None:
        self.ports.remove(number)

    def send(self, server: UpstreamServer, number: int, message: bytes) -> None:
        self.ports.add(number)
        (self.probes if b"weave-loop-" in message else self.sent).append((server, message))

    def query_over_tcp(self, server: UpstreamServer, message: bytes, done: Callable[[bytes | None], None]) -> None:
        self.tcp.append((server, message, done))

    def ask(
        self, name: str = "a.example.com", rtype: str = "A", *, tcp: bool = False, client: int = 1, **edns: Any
    ) -> FakeClient:
        return self.ask_raw(make_query(name, rtype, **edns), tcp=tcp, client=client)

    def ask_raw(self, message: bytes, *, tcp: bool = False, client: int = 1) -> FakeClient:
        query = parse_query(message)
        assert query is not None
        requester = FakeClient(tcp, client.to_bytes(4, "big"))
        self.forwarder.resolve(query, requester, 2)
        return requester

    def asked(self) -> list[UpstreamServer]:
        """The servers of the queries that `take` has not removed yet."""
        return [server for server, _ in self.sent]

    def take(self) -> tuple[UpstreamServer, DNSRecord]:
        """Remove and return the oldest outstanding query."""
        server, message = self.sent.pop(0)
        return server, DNSRecord.parse(message)

    def receive(self, reply: bytes) -> None:
        """Deliver a reply at the port of its id."""
        self.forwarder.on_datagram(int.from_bytes(reply[:2], "big"), reply)

    def answer(self, *records: str, rcode: int = 0, tc: int = 0, opt: bool = True) -> None:
        """Answer the oldest query."""
        _, query = self.take()
        self.receive(make_response(query, *records, rcode=rcode, tc=tc, opt=opt))


class LoopbackServer(asyncio.DatagramProtocol):
    """An upstream server on a port of 127.0.0.1, UDP and TCP: 60 addresses for some names."""

    def __init__(self) -> None:
        self.transport: Any = None
        self.asked = 0
        self.ports: list[int] = []

    async def start(self, host: str = "127.0.0.1") -> str:
        udp, tcp = open_server_sockets(host, 0)
        self.transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(lambda: self, sock=udp)
        self.tcp = await asyncio.start_server(self.connected, sock=tcp)
        port = udp.getsockname()[1]
        return f"127.0.0.1:{port}" if host == "127.0.0.1" else str(port)

    def stop(self) -> None:
        self.transport.close()
        self.tcp.close()

    def reply(self, query: bytes, *, whole: bool) -> bytes:
        record = DNSRecord.parse(query)
        self.asked += "loop" not in str(record.q.qname)
        count = 60 if "many" in str(record.q.qname) else 1
        if count > 1 and not whole:
            return make_response(record, tc=1)
        return make_response(record, *(f"{record.q.qname} 0 A 10.9.0.{number}" for number in range(count)))

    def datagram_received(self, data: bytes, addr: Any) -> None:
        self.ports.append(addr[1])
        self.transport.sendto(self.reply(data, whole=False), addr)

    async def connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        query = await reader.readexactly(int.from_bytes(await reader.readexactly(2), "big"))
        reply = self.reply(query, whole=True)
        writer.write(len(reply).to_bytes(2, "big") + reply)
        writer.close()
