"""Builds DNS messages with dnslib, and sends queries over loopback."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import dnslib
import pytest
import uvloop
from dnslib import RR, DNSRecord

from tests.dns.names import Node

Run = Callable[[Coroutine[Any, Any, None]], None]


async def send_query(node: Node, query: bytes, tcp: bool = False) -> bytes:
    """One query over the network."""
    assert node.service.address is not None
    host, port = node.service.address
    if tcp:
        reader, writer = await asyncio.open_connection(host, port)
        writer.write(len(query).to_bytes(2, "big") + query)
        reply = await asyncio.wait_for(reader.readexactly(int.from_bytes(await reader.readexactly(2), "big")), 120)
        writer.close()
        return reply
    loop = asyncio.get_running_loop()
    replies: asyncio.Queue[bytes] = asyncio.Queue()

    class Asking(asyncio.DatagramProtocol):
        def datagram_received(self, data: bytes, addr: Any) -> None:
            replies.put_nowait(data)

    transport, _ = await loop.create_datagram_endpoint(Asking, remote_addr=(host, port))
    transport.sendto(query)
    try:
        return await asyncio.wait_for(replies.get(), 120)
    finally:
        transport.close()


def make_query(name: str, rtype: str = "A", **edns: Any) -> bytes:
    query = DNSRecord.question(name, rtype)
    if edns:
        query.add_ar(dnslib.EDNS0(**edns))
    return bytes(query.pack())


LOOPS = [pytest.param(asyncio.run, id="asyncio"), pytest.param(uvloop.run, id="uvloop")]


def make_response(query: DNSRecord, *records: str, rcode: int = 0, tc: int = 0, opt: bool = True) -> bytes:
    """A server's answer; records with `!` in front go to the authority section."""
    reply = query.reply(aa=0)
    reply.rr.clear()
    reply.header.rcode, reply.header.tc = rcode, tc
    for text in records:
        (record,) = RR.fromZone(text.removeprefix("!"))
        reply.add_auth(record) if text.startswith("!") else reply.add_answer(record)
    if opt:
        reply.add_ar(dnslib.EDNS0(udp_len=4096))
    return bytes(reply.pack())


def texts(record: DNSRecord) -> list[str]:
    return [str(rr.rdata) for rr in record.rr]
