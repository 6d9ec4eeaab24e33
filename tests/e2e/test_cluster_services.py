"""A Service of one cluster resolves and answers in another, with real gateways."""

import contextlib
import socket

from dnslib import DNSRecord

from lab.router import socket_in, wait_until
from tests.clusterset import TIMEOUT_S, Pod, await_reply, create_cluster_set
from tests.dns.messages import make_query, texts
from tests.weave_py.kubernetes.clusters.services.documents import export_service
from weave_py.kubernetes.clusters.names import DNS_PORT


def resolve(client: Pod, server: Pod, name: str) -> set[str]:
    """The addresses of a Service in the namespace `default`; none if the server does not answer."""
    with socket_in(client.namespace, socket.SOCK_DGRAM) as sock, contextlib.suppress(TimeoutError):
        sock.settimeout(2)
        sock.sendto(make_query(f"{name}.default.svc.clusterset.local"), (server.address, DNS_PORT))
        return set(texts(DNSRecord.parse(sock.recv(512))))
    return set()


def test_exported_service_resolves_at_both_replicas_until_its_cluster_is_unreachable() -> None:
    with create_cluster_set() as clusters:
        west, east = clusters.add("west"), clusters.add("east")
        west.invite()
        east.join(west, gateways=(1, 1))
        server, client = west.add_pod("server"), east.add_pod("client")
        export_service(west.api.objects, [server.address], "db", "default", clusterIP="None")
        export_service(east.api.objects, [client.address], "db", "default", clusterIP="None")
        clusters.await_connected()
        remote = west.translate(server.address)

        def await_addresses(replica: Pod, *expected: str) -> None:
            wait_until(f"db has {expected}", lambda: resolve(client, replica, "db") == set(expected), TIMEOUT_S, 0.1)

        for replica in east.gateways:
            await_addresses(replica, client.address, remote)
        await_reply(client, remote)

        def list_exports() -> list[tuple[int, int]]:
            status = east.read_status()
            return [cluster.exports for cluster in (status.local, *status.others)] if status else []

        wait_until("the status has the counts", lambda: list_exports() == [(1, 1), (1, 1)], TIMEOUT_S)

        # The next gateway never reaches west, and knows its endpoints only from the imported objects.
        clusters.network.drop(west.nodes[0].host, east.nodes[0].host)
        first, second = east.gateways
        east.delete_gateway(first)
        await_addresses(second, client.address)
        clusters.network.heal()
        await_addresses(second, client.address, remote)
        assert west.api.refused == east.api.refused == []
