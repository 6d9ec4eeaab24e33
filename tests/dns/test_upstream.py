"""The list of upstream servers, and queries to real ones on loopback."""

import asyncio
import logging
import os
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import uvloop
from dnslib import DNSRecord
from hypothesis import given
from hypothesis import strategies as st

from dns.resolv_conf import UpstreamServer, parse_resolv_conf, parse_servers
from dns.settings import NameSettings
from dns.upstream import ResolvConf, UpstreamSockets
from tests.dns.messages import make_query, send_query, texts
from tests.dns.names import cases, serving
from tests.dns.upstreams import ONE, TWO, LoopbackServer, make_response
from tests.namespaces import namespace, run, within

# --- which servers ---


@pytest.mark.parametrize("case", [pytest.param(case, id=case["name"]) for case in cases("resolv_conf.json")])
def test_resolv_conf_yields_the_same_servers_as_in_weave_net(case: dict[str, Any]) -> None:
    servers = [server.host for server in parse_resolv_conf(case["text"], case["listen_address_filter"])]
    if "panic" in case:
        # Weave Net 2.8's router ended on these.
        assert servers == [line.split()[1] for line in case["text"].splitlines() if line.startswith("nameserver")]
    else:
        assert servers == case["servers"]


@given(st.text(max_size=300))
def test_arbitrary_resolv_conf_is_accepted(text: str) -> None:
    for given_text in (text, f"nameserver {text}\noptions {text}"):
        assert len(parse_resolv_conf(given_text, "")) <= 16


def test_upstream_flag_is_parsed_or_refused() -> None:
    given_texts = ["192.0.2.1", "192.0.2.1:5353", "2001:db8::1", "[2001:db8::1]:54", "[2001:db8::2]"]
    assert [str(server) for server in parse_servers(given_texts)] == [*given_texts[:4], "2001:db8::2"]
    for wrong in ("example.com", "192.0.2.1:0", "192.0.2.1:x", "[::1", ":53"):
        with pytest.raises(ValueError, match="invalid DNS upstream"):
            parse_servers([wrong])


def test_link_local_server_keeps_its_scope() -> None:
    text = "nameserver fe80::1%eth0\nnameserver 2001:DB8::0:1\nnameserver 2001:db8::2\n"
    assert [server.host for server in parse_resolv_conf(text, "2001:db8::1")] == ["fe80::1%eth0", "2001:db8::2"]
    assert parse_servers(["fe80::1%eth0", "[fe80::1%eth0]:54"]) == [
        UpstreamServer("fe80::1%eth0"),
        UpstreamServer("fe80::1%eth0", 54),
    ]


@pytest.mark.root
@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_link_local_server_is_queried_over_udp_and_tcp(new_loop: Callable[[], asyncio.AbstractEventLoop]) -> None:
    async def scenario() -> None:
        upstream = LoopbackServer()
        port = await upstream.start("fe80::1%eth0")
        async with serving(NameSettings(upstream=(f"[fe80::1%eth0]:{port}",))) as node:
            for tcp in (False, True):
                reply = DNSRecord.parse(await send_query(node, make_query("many.example.com"), tcp))
                assert (len(reply.rr) == 60, reply.header.rcode) == (tcp, 0)
        upstream.stop()

    with namespace() as name:
        for line in ("link add eth0 type veth peer uplink", "link set uplink up", "link set eth0 up"):
            run("ip", "-n", name, *line.split())
        run("ip", "-n", name, "addr", "add", "fe80::1/64", "dev", "eth0", "nodad")
        with asyncio.Runner(loop_factory=new_loop) as runner:
            within(name, lambda: runner.run(scenario()))


def test_resolv_conf_is_reloaded_after_a_change(tmp_path: Path) -> None:
    path = tmp_path / "resolv.conf"
    conf = ResolvConf(str(path), "", logging.getLogger("dns"))
    assert not conf.reload_if_changed()
    path.write_text("nameserver 192.0.2.1\n")
    assert conf.reload_if_changed() and list(conf.servers) == [ONE]
    assert not conf.reload_if_changed()
    path.write_text("nameserver 192.0.2.2 \n")
    assert conf.reload_if_changed() and list(conf.servers) == [TWO]
    path.unlink()
    assert not conf.reload_if_changed() and list(conf.servers) == [TWO]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_resolv_conf_with_a_byte_order_mark_is_read(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "resolv.conf").write_bytes("nameserver 192.0.2.1\r\nnameserver 192.0.2.2\r\n".encode(encoding))
    conf = ResolvConf(str(tmp_path / "resolv.conf"), "", logging.getLogger("dns"))
    assert conf.reload_if_changed() and list(conf.servers) == [ONE, TWO]


# --- over the loopback ---


async def test_queries_are_forwarded_to_a_server_on_loopback() -> None:
    upstream = LoopbackServer()
    dead = "127.0.0.1:1"
    settings = NameSettings(upstream=(dead, await upstream.start()))
    async with serving(settings) as node:
        assert texts(DNSRecord.parse(await send_query(node, make_query("one.example.com")))) == ["10.9.0.0"]
        for tcp in (False, True):
            many = DNSRecord.parse(await send_query(node, make_query("many.example.com"), tcp))
            assert (len(many.rr) == 60, many.header.tc) == (tcp, not tcp)
        assert node.service.upstream() == list(settings.upstream)
        assert upstream.asked >= 3
        figures = node.service.metrics()
        assert (sum(count for _, count in figures.latency), figures.pending) == (figures.counts["forwarded"], 0)
        assert figures.counts["tcp-queries"] == 1
        # Nothing of ours is asked there, nor what is short for it.
        node.service.add("web.weave.local", "c1", "10.32.0.1")
        before = upstream.asked
        for name in ("web.weave.local", "web", "none.weave.local"):
            await send_query(node, make_query(name))
        assert upstream.asked == before
        for name, rtype in (("intranet", "A"), ("32.10.in-addr.arpa", "NS"), ("weave.local", "DS")):
            await send_query(node, make_query(name, rtype))
        assert upstream.asked == before + 3
        # A container must not hide the keys of the top-level domain that has its name.
        for rtype in ("DS", "DNSKEY"):
            await send_query(node, make_query("web", rtype))
        assert upstream.asked == before + 5
    upstream.stop()


async def test_server_that_forwards_only_our_domain_to_us_is_no_loop() -> None:
    class SplitServer(LoopbackServer):
        def datagram_received(self, data: bytes, addr: Any) -> None:
            if not DNSRecord.parse(data).q.qname.matchSuffix("weave.local"):
                super().datagram_received(data, addr)
            elif addr != node.service.address:
                self.transport.sendto(data, node.service.address)

    upstream = SplitServer()
    async with serving(NameSettings(upstream=(await upstream.start(),))) as node:
        for name in ("a.example.com", "b.example.com"):
            assert texts(DNSRecord.parse(await send_query(node, make_query(name)))) == ["10.9.0.0"]
    upstream.stop()


async def test_server_at_our_address_is_used_if_we_listen_on_another_port(tmp_path: Path) -> None:
    (path := tmp_path / "resolv.conf").write_text("nameserver 127.0.0.1\n")
    async with serving(NameSettings(resolv_conf=str(path))) as node:
        assert node.service.upstream() == ["127.0.0.1"]


async def test_first_query_after_a_change_of_resolv_conf_finds_the_new_servers(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("dns.service._RESOLV_CONF_WAIT_S", 60.0)
    (path := tmp_path / "resolv.conf").write_text("nameserver 127.0.0.2\n")
    async with serving(NameSettings(resolv_conf=str(path))) as node:
        path.write_text("nameserver 127.0.0.33\n")

        def respond(query: Any, client: Any, rcode: int) -> None:
            used.extend(node.service.upstream())
            client.send(make_query("a.test"))

        used: list[str] = []
        monkeypatch.setattr(
            node.service, "_forwarder", Mock(wraps=(forwarder := node.service._forwarder), resolve=respond)
        )
        monkeypatch.setattr(node.service, "upstream", lambda: list(map(str, forwarder.servers)))
        await send_query(node, make_query("a.test"))
        assert used == ["127.0.0.33"]


async def test_forwarding_to_ourselves_is_detected_as_a_loop() -> None:
    async with serving() as node:
        assert node.service.address is not None
        host, port = node.service.address
        node.service.set_upstream([UpstreamServer(host, port)])
        reply = DNSRecord.parse(await send_query(node, make_query("a.example.com")))
        assert reply.header.rcode == 2
        assert node.service.report()["UpstreamLoops"] == [f"{host}:{port}"]


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
async def test_each_upstream_query_has_a_random_port_that_closes_with_its_reply(host: str) -> None:
    upstream = LoopbackServer()
    where = await upstream.start(host)
    async with serving(NameSettings(upstream=(where if host == "127.0.0.1" else f"[::1]:{where}",))) as node:
        descriptors = len(os.listdir("/proc/self/fd"))
        for number in range(200):
            assert texts(DNSRecord.parse(await send_query(node, make_query(f"n{number}.example.com")))) == ["10.9.0.0"]
        # The kernel draws from about 28,000 ports, so a few repeat.
        assert len(set(upstream.ports)) > 180
        assert sum(abs(one - other) < 10 for one, other in pairwise(upstream.ports)) < 20
        assert len(os.listdir("/proc/self/fd")) < descriptors + 10
    upstream.stop()


async def test_duplicate_replies_do_not_reach_later_queries() -> None:
    class Repeating(LoopbackServer):
        def datagram_received(self, data: bytes, addr: Any) -> None:
            for _ in range(3):
                super().datagram_received(data, addr)

    upstream = Repeating()
    async with serving(NameSettings(upstream=(await upstream.start(),))) as node:
        for number in range(20):
            reply = DNSRecord.parse(await send_query(node, make_query(f"n{number}.example.com")))
            assert str(reply.rr[0].rname) == f"n{number}.example.com."
    upstream.stop()


async def test_failure_of_a_tcp_exchange_task_is_reported_to_the_event_loop() -> None:
    def fail(response: bytes | None) -> None:
        raise LookupError

    loop, upstream = asyncio.get_running_loop(), LoopbackServer()
    reported: asyncio.Future[BaseException] = loop.create_future()
    loop.set_exception_handler(lambda _, context: reported.set_result(context["exception"]))
    sockets = UpstreamSockets(loop, 60)
    sockets.query_over_tcp(*parse_servers([await upstream.start()]), make_query("a.example.com"), fail)
    assert isinstance(await asyncio.wait_for(reported, 120), LookupError)
    sockets.close()
    upstream.stop()


def test_udp_response_beyond_the_announced_size_is_delivered_whole() -> None:
    class OversizedServer(LoopbackServer):
        def reply(self, query: bytes, *, whole: bool) -> bytes:
            records = (f"big.example.com. 0 A 192.0.2.{number}" for number in range(200))
            return make_response(DNSRecord.parse(query), *records)

    async def scenario() -> None:
        upstream = OversizedServer()
        async with serving(NameSettings(upstream=(await upstream.start(),))) as node:
            assert len(DNSRecord.parse(await send_query(node, make_query("big.example.com"), True)).rr) == 200
        upstream.stop()

    asyncio.run(scenario())
