"""The name server answers from the imported objects, without an active gateway."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from dnslib import RCODE, DNSRecord

from tests.dns.messages import make_query, texts
from tests.weave_py.kubernetes.clusters.services.clusterset import LOG, Cluster, ClusterSet
from tests.weave_py.kubernetes.clusters.services.documents import NAMESPACE, export_service, put_slice
from tests.weave_py.shared.kube_api.members import until
from weave_py.kubernetes.clusters.services.name_server import NameServer

SUFFIX = f"{NAMESPACE}.svc.clusterset.local"


@contextlib.asynccontextmanager
async def run_server(cluster: Cluster) -> AsyncIterator[NameServer]:
    server = NameServer(cluster.client, ["127.0.0.1"], 0, LOG)
    task = asyncio.create_task(server.run())
    try:
        await until(lambda: bool(server.listening))
        yield server
    finally:
        task.cancel()
        await asyncio.wait([task])


async def ask(server: NameServer, name: str, rtype: str = "A", *, tcp: bool = False) -> DNSRecord:
    query = DNSRecord.question(f"{name}.{SUFFIX}", rtype)
    return DNSRecord.parse(await asyncio.to_thread(query.send, *server.listening[0], tcp=tcp, timeout=120))


def resolve(server: NameServer, name: str) -> set[str]:
    return set(texts(DNSRecord.parse(server.zone.answer(make_query(f"{name}.{SUFFIX}"), tcp=False))))


async def test_names_follow_the_imports_and_resolve_without_a_gateway(
    clusters: ClusterSet, west: Cluster, east: Cluster
) -> None:
    async with run_server(east) as server:
        export_service(west.objects, ["10.32.0.5"])
        export_service(west.objects, ["db-0=10.32.0.6", "10.32.0.7"], "db", clusterIP="None")
        export_service(east.objects, ["db-0=10.32.0.6"], "db", clusterIP="None")
        await clusters.settle(lambda: resolve(server, "web") and len(resolve(server, "db")) == 3)
        assert resolve(server, "db-0.west.db") == {"248.16.0.6"}
        assert resolve(server, "db-0.east.db") == {"10.32.0.6"}
        assert resolve(server, "10-32-0-7.west.db") == {"248.16.0.7"}

        put_slice(west.objects, ["!db-0=10.32.0.6"], "db")
        await clusters.settle(lambda: resolve(server, "db") == {"10.32.0.6"})

        await east.stop_gateway()
        assert texts(await ask(server, "web")) == east.get_import()["spec"]["ips"]
        assert texts(await ask(server, "_http._tcp.web", "SRV")) == [f"0 100 80 web.{SUFFIX}."]
        assert texts(await ask(server, "_http._tcp.db", "SRV", tcp=True)) == [f"0 100 8080 db-0.east.db.{SUFFIX}."]

        east.objects.remove("serviceimports", "db", NAMESPACE)
        await until(lambda: not resolve(server, "db"))
        assert (await ask(server, "db-0.east.db")).header.rcode == RCODE.NXDOMAIN


async def test_response_is_servfail_until_both_lists_have_arrived(clusters: ClusterSet, west: Cluster) -> None:
    await west.stop_gateway()
    west.server.hang(path="endpointslices")
    async with run_server(west) as server:
        await until(lambda: server._imports.synced and west.server.hanging == 1)
        assert (await ask(server, "web")).header.rcode == RCODE.SERVFAIL
        west.server.release()
        await until(lambda: not server.list_failures())
        assert (await ask(server, "web")).header.rcode == RCODE.NXDOMAIN


async def test_name_server_of_the_zone_has_an_address(east: Cluster) -> None:
    async with run_server(east) as server:
        await until(lambda: server.zone.is_loaded)
        assert texts(DNSRecord.parse(server.zone.answer(make_query("ns.clusterset.local"), tcp=False))) == ["127.0.0.1"]
