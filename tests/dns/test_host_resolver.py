"""What the server does for a host's own resolver: the search domain of hosts, and reverse lookups."""

import asyncio
from ipaddress import ip_address

import pytest
from dnslib import RCODE, DNSRecord

from dns.interfaces import HOST_CONTAINER
from dns.resolv_conf import parse_servers
from dns.settings import NameSettings
from mesh.base.names import PeerName
from tests.dns.messages import make_query
from tests.dns.names import serving
from tests.dns.test_conformance import resolve
from tests.dns.upstreams import LoopbackServer

MISSING = ("NXDOMAIN", 1, [])


async def test_search_domain_has_only_the_current_addresses_of_hosts() -> None:
    async with serving() as node:
        node.service.add("nas.weave.local", "c1", "10.32.0.7")
        node.service.add("office1.weave.local", "c1", "10.32.0.7")
        assert await resolve(node, "office1.hosts.weave.local") == MISSING
        node.service.add("office1.hosts.weave.local", "c1", "10.32.0.7")
        assert await resolve(node, "office1.hosts.weave.local") == ("NOERROR", 1, ["10.32.0.7"])

        node.service.add("office1.weave.local", HOST_CONTAINER, "10.32.0.1")
        assert await resolve(node, "Office1.Hosts.weave.local") == ("NOERROR", 1, ["10.32.0.1"])
        node.service.container_died("c1")
        assert await resolve(node, "office1.hosts.weave.local") == ("NOERROR", 1, ["10.32.0.1"])
        assert await resolve(node, "office1.hosts.weave.local", "AAAA") == ("NOERROR", 1, [])
        for name in ("nas", "www.office1"):
            assert await resolve(node, f"{name}.hosts.weave.local") == MISSING
        node.service.delete(container=HOST_CONTAINER)
        assert await resolve(node, "office1.hosts.weave.local") == MISSING


async def test_search_domain_of_podman_follows_every_name() -> None:
    async with serving() as node:
        assert await resolve(node, "short.weave.local") == ("NOERROR", 1, [])
        assert await resolve(node, "my.app.short.weave.local") == MISSING
        node.service.add("my.app.weave.local", "c1", "10.32.0.7")
        assert await resolve(node, "My.App.Short.weave.local") == ("NOERROR", 1, ["10.32.0.7"])
        node.service.add("my.app.weave.local", "c2", "10.32.0.8")
        node.service.delete(container="c1")
        assert await resolve(node, "my.app.short.weave.local") == ("NOERROR", 1, ["10.32.0.8"])
        node.service.delete(container="c2")
        assert await resolve(node, "my.app.short.weave.local") == MISSING


@pytest.mark.parametrize("name", ["office1.hosts.weave.local", "office1.short.weave.local"])
async def test_container_cannot_take_the_short_name_of_an_absent_member(name) -> None:
    async with serving() as node:
        node.service.add(name, "c1", "10.32.0.7")
        assert await resolve(node, name) == ("NOERROR", 1, ["10.32.0.7"])
        node.service.reserve_names({"office1": [PeerName(9)]})
        assert await resolve(node, name) == MISSING


@pytest.mark.parametrize(("named", "unnamed"), [("10.32.0.1", "10.32.5.5"), ("fd00::1", "fd00::5")])
async def test_reverse_lookup_of_an_own_address_is_never_forwarded(named: str, unnamed: str) -> None:
    async with serving() as node:
        node.service.zone.owns_address = lambda address, size: True
        node.service.add("web.weave.local", "c1", named)
        assert await resolve(node, ip_address(named).reverse_pointer, "PTR") == ("NOERROR", 1, ["web.weave.local."])
        assert await resolve(node, ip_address(named).reverse_pointer, "TXT") == ("NOERROR", 1, [])
        assert await resolve(node, ip_address(unnamed).reverse_pointer, "PTR") == MISSING
        node.service.zone.is_incomplete = lambda: True
        assert await resolve(node, ip_address(unnamed).reverse_pointer, "PTR") == ("SERVFAIL", 0, [])


@pytest.mark.parametrize("is_named", [False, True], ids=["from resolv.conf", "by flag"])
async def test_queries_of_the_resolver_go_only_to_a_server_that_the_operator_named(is_named: bool) -> None:
    upstream = LoopbackServer()
    settings = NameSettings(upstream=(await upstream.start(),))
    async with serving(settings if is_named else None) as node:
        node.service.set_upstream(parse_servers(settings.upstream))
        listener = await node.service.serve_resolver(("127.0.0.1", 0))
        reader, writer = await asyncio.open_connection(*listener.address)
        query = make_query("com", "NS")
        writer.write(len(query).to_bytes(2) + query)
        response = DNSRecord.parse(await reader.readexactly(int.from_bytes(await reader.readexactly(2))))
        writer.close()
        listener.close()
    upstream.stop()
    assert (upstream.asked, RCODE[response.header.rcode]) == ((1, "NOERROR") if is_named else (0, "SERVFAIL"))
