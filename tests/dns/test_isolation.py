"""One client's queries do not change the service of others: upstream slots, EDNS, the cache and TCP connections."""

import asyncio
import contextlib
import socket
import struct
from typing import Any

import pytest
from dnslib import DNSRecord

from dns import tcp
from dns.cache import MAX_RESPONSES
from dns.clients import QUERIES_PER_S
from dns.forwarder import MAX_TCP_PER_CLIENT, MAX_WAITING
from dns.settings import NameSettings
from tests.dns.messages import LOOPS, Run, make_query, make_response, send_query, texts
from tests.dns.names import FakeHost, serving
from tests.dns.upstreams import ONE, TWO, ForwarderHarness, LoopbackServer
from tests.weave_py.shared.ipam.hub import until

GREEDY, OTHER = 1, 2
RECORD = "a.example.com 60 A 10.1.2.3"
SOA = "!example.com 60 SOA ns.example.com. h.example.com. 1 2 3 4 9"


def answer_last(net: ForwarderHarness, *records: str, **header: Any) -> None:
    net.receive(make_response(DNSRecord.parse(net.sent.pop()[1]), *records, **header))


@pytest.mark.parametrize("names", [MAX_WAITING, 1], ids=["many names", "the same name"])
def test_client_is_served_while_another_fills_all_upstream_slots(names: int) -> None:
    net = ForwarderHarness(ONE)
    net.ask(client=GREEDY)
    first = net.sent[0][1]
    flood = [net.ask(f"n{n}.example.com" if names > 1 else "a.example.com") for n in range(MAX_WAITING)]
    other = net.ask(client=OTHER)
    late = net.ask("late.example.com", client=GREEDY)
    assert (other.replies, late.reply.header.rcode, flood[-1].reply.header.rcode) == ([], 2, 2)
    net.receive(make_response(DNSRecord.parse(net.sent[-1][1] if names > 1 else first), RECORD))
    assert texts(other.reply) == ["10.1.2.3"]
    net.clock.run(6)
    assert all(len(requester.replies) == 1 for requester in flood)
    assert (net.forwarder.pending, net.ports) == (0, set())


def test_eviction_keeps_a_resolution_that_another_client_waits_for() -> None:
    net = ForwarderHarness(ONE)
    evicted, other = net.ask(client=GREEDY), net.ask(client=OTHER)
    for number in range(MAX_WAITING - 2):
        net.ask(f"n{number}.example.com", client=GREEDY)
    net.ask("b.example.com", client=OTHER)
    net.answer(RECORD)
    assert (evicted.reply.header.rcode, texts(other.reply)) == (2, ["10.1.2.3"])


def test_client_keeps_its_cached_reply_while_another_fills_the_cache() -> None:
    net = ForwarderHarness(ONE)
    net.ask(client=OTHER)
    net.answer(RECORD)
    for number in range(MAX_RESPONSES + 5):
        net.ask(f"n{number}.example.com", client=GREEDY)
        net.answer(SOA, rcode=3)
    assert texts(net.ask(client=OTHER).reply) == ["10.1.2.3"]
    assert net.ask("n0.example.com").replies == []


def test_client_cannot_take_all_upstream_connections_and_pays_for_large_replies() -> None:
    net = ForwarderHarness(ONE)
    for number in range(2 * MAX_TCP_PER_CLIENT):
        net.ask(f"n{number}.example.com", client=GREEDY)
        net.answer(tc=1)
    assert len(net.tcp) == MAX_TCP_PER_CLIENT
    other = net.ask(client=OTHER)
    net.answer(tc=1)
    _, query, done = net.tcp.pop()
    done(reply := make_response(DNSRecord.parse(query), RECORD))
    assert (texts(other.reply), net.charged) == (["10.1.2.3"], {other.address: len(reply)})

    fake_host = FakeHost()
    admitted = 0
    while fake_host.admits("172.17.0.2"):
        fake_host.clients.charge_response(socket.inet_aton("172.17.0.2"), 65535)
        admitted += 1
    assert admitted < QUERIES_PER_S // 100


@pytest.mark.parametrize("opt", [True, False])
@pytest.mark.parametrize("rcode", [1, 4])
def test_rejected_query_does_not_turn_edns_off(rcode: int, opt: bool) -> None:
    net = ForwarderHarness(ONE)
    rejected = net.ask(rtype="ANY")
    for _ in range(1 if opt else 2):
        net.answer(rcode=rcode, opt=opt)
    assert (rejected.reply.header.rcode, net.sent) == (rcode, [])
    net.ask(client=OTHER)
    assert len(net.take()[1].ar) == 1


def test_server_without_edns_gets_it_for_dnssec_and_after_a_minute() -> None:
    net = ForwarderHarness(ONE)
    net.ask()
    query = net.sent.pop()[1]
    net.receive(query[:2] + b"\x81\x01" + bytes(8))
    net.answer(RECORD, opt=False)
    net.ask("b.example.com")
    net.ask("c.example.com", flags="do")
    assert [len(net.take()[1].ar) for _ in range(2)] == [0, 1]
    net.clock.run(61)
    net.sent.clear()
    net.ask("d.example.com")
    assert len(net.take()[1].ar) == 1


def test_unanswered_name_does_not_demote_a_server_that_answers_others() -> None:
    net = ForwarderHarness(ONE, TWO)
    net.ask("silent.example.com", client=GREEDY)
    net.clock.run(0.5)
    net.ask(client=OTHER)
    answer_last(net, RECORD)
    net.clock.run(0.8)
    net.ask("b.example.com", client=OTHER)
    assert net.asked()[-1] == ONE


def test_type_that_looks_like_a_lower_case_letter_has_its_own_cache_entry() -> None:
    net = ForwarderHarness(ONE)
    https = make_query("a.example.com", "HTTPS")
    net.ask_raw(https[:-4] + b"\0a\0\1", client=GREEDY)
    net.answer(SOA)
    assert net.ask_raw(https, client=OTHER).replies == []


@pytest.mark.parametrize("silent", [False, True], ids=["SERVFAIL", "timeout"])
def test_failure_is_cached_for_a_second(silent: bool) -> None:
    net = ForwarderHarness(ONE)
    first = net.ask()
    net.clock.run(5.1) if silent else net.answer(rcode=2)
    net.sent.clear()
    assert [requester.reply.header.rcode for requester in (first, *(net.ask() for _ in range(10)))] == [2] * 11
    assert net.sent == []
    net.clock.run(1.1)
    net.ask()
    assert net.asked() == [ONE]


@pytest.mark.parametrize(("ad", "flags", "expected"), [(1, "", 1), (0, "do", 1), (0, "", 0)])
def test_ad_flag_is_forwarded_and_returned_only_to_clients_that_asked(ad: int, flags: str, expected: int) -> None:
    net = ForwarderHarness(ONE)
    query = bytearray(make_query("a.example.com", flags=flags))
    query[3] |= ad << 5
    requester = net.ask_raw(bytes(query))
    _, forwarded = net.take()
    assert forwarded.header.ad == ad
    reply = bytearray(make_response(forwarded, RECORD))
    reply[3] |= 0x20
    net.receive(bytes(reply))
    assert requester.reply.header.ad == expected


def test_extended_response_code_of_a_server_is_a_failure() -> None:
    net = ForwarderHarness(ONE)
    requester = net.ask()
    reply = make_response(net.take()[1])
    net.receive(reply[:-6] + b"\1" + reply[-5:])
    assert requester.reply.header.rcode == 2


def test_retransmission_keeps_its_id_and_port() -> None:
    net = ForwarderHarness(ONE)
    net.ask()
    net.clock.run(1.3)
    assert (net.sent[1], len(net.ports)) == (net.sent[0], 1)


# --- TCP ---


def framed(query: bytes) -> bytes:
    return len(query).to_bytes(2, "big") + query


async def read_reply(reader: asyncio.StreamReader) -> DNSRecord:
    return DNSRecord.parse(await reader.readexactly(int.from_bytes(await reader.readexactly(2), "big")))


class HoldingServer(LoopbackServer):
    """An upstream server that replies only when `release` is called."""

    def __init__(self) -> None:
        super().__init__()
        self.held: list[tuple[bytes, Any]] = []

    def datagram_received(self, data: bytes, addr: Any) -> None:
        if b"weave-loop" not in data:
            self.held.append((data, addr))

    def release(self) -> None:
        while self.held:
            super().datagram_received(*self.held.pop())


@pytest.mark.parametrize("run", LOOPS)
def test_client_connects_while_others_hold_all_connections(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tcp, "_IDLE_S", 600.0)

    async def scenario() -> None:
        async with serving() as node:
            assert node.service.address is not None
            sources = [(f"127.0.0.{2 + number // 64}", 0) for number in range(256)]
            idle = [await asyncio.open_connection(*node.service.address, local_addr=source) for source in sources]
            assert DNSRecord.parse(await send_query(node, make_query("none.weave.local"), tcp=True)).header.rcode == 3
            assert node.service.counts["connections-evicted"] == 1
            for _, writer in idle:
                writer.close()

    run(scenario())


@pytest.mark.parametrize("run", LOOPS)
def test_pipelined_queries_are_answered_after_a_half_close(run: Run) -> None:
    async def scenario() -> None:
        upstream = LoopbackServer()
        async with serving(NameSettings(upstream=(await upstream.start(),))) as node:
            assert node.service.address is not None
            reader, writer = await asyncio.open_connection(*node.service.address)
            names = {f"n{number}.example.com." for number in range(100)}
            writer.write(b"".join(framed(make_query(name)) for name in names))
            writer.write_eof()
            assert {str((await read_reply(reader)).q.qname) for _ in names} == names
            assert await reader.read() == b""
            writer.close()
        upstream.stop()

    run(scenario())


@pytest.mark.parametrize("run", LOOPS)
def test_waiting_connection_is_not_idle_and_survives_another_s_reset(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        upstream = HoldingServer()
        async with serving(NameSettings(upstream=(await upstream.start(),), timeout=600)) as node:
            assert node.service.address is not None
            monkeypatch.setattr(tcp, "_IDLE_S", 0.2)
            # The queries are sent before the server accepts, so the idle time cannot end first.
            reset, waiting = (socket.create_connection(node.service.address) for _ in range(2))
            reset.sendall(framed(make_query("a.example.com")) * 3)
            waiting.sendall(framed(make_query("a.example.com")))
            reader, writer = await asyncio.open_connection(sock=waiting)
            silent, silent_writer = await asyncio.open_connection(*node.service.address)
            with contextlib.suppress(ConnectionResetError):
                assert await silent.read() == b""
            await until(lambda: bool(upstream.held))
            upstream.release()
            reset.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            reset.close()
            assert texts(await read_reply(reader)) == ["10.9.0.0"]
            writer.close()
            silent_writer.close()
        upstream.stop()

    run(scenario())


@pytest.mark.parametrize("junk", [b"", b"\0" * 5, b"\0\0\x80" + bytes(9)], ids=["empty", "short", "response"])
async def test_message_that_is_no_query_ends_its_connection(junk: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tcp, "_IDLE_S", 600.0)
    async with serving() as node:
        assert node.service.address is not None
        reader, writer = await asyncio.open_connection(*node.service.address)
        writer.write(framed(junk))
        with contextlib.suppress(ConnectionResetError):
            assert await asyncio.wait_for(reader.read(), 30) == b""
        writer.close()
        assert node.service.counts["no-query"] == 1
