"""The flow cache over sleeve. The tests of faults expect the same with the cache and without it."""

import socket
from collections.abc import Iterator
from socket import SOCK_DGRAM, SOCK_STREAM

import pytest

from lab.router import socket_in, wait_until
from tests.conntrack import CLOSE_WAIT, read_states
from tests.e2e.cached_flows import TIMEOUT_S, Flow, Mesh, cached_mesh, expect_each_datagram_once, transfer
from tests.e2e.test_flow_cache import Site, add_pod, is_blocked
from tests.fastdp.offload_lab import read_until
from weave_py.router.bridge.tap import TAP_NAME

_ALL_PROTOCOLS = 3


@pytest.fixture(scope="module", params=["off", "on"])
def site(request: pytest.FixtureRequest) -> Iterator[Site]:
    with cached_mesh(request.param, over_sleeve=True, password="secret") as mesh:
        yield Site(mesh, mesh.add_container(1), add_pod(mesh), mesh.add_container(2))


def await_path(mesh: Mesh, flow: Flow) -> None:
    if mesh.report(1)["Mode"] == "on":
        mesh.await_cached(flow)
    else:
        assert mesh.count_full_path(flow, 1, 2) >= 100


def open_flow(site: Site, kind: int, version: int = 4) -> Flow:
    flow = site.mesh.connect(site.client, site.far, kind, version, nat=True)
    await_path(site.mesh, flow)
    return flow


def test_datagrams_arrive_once_through_renewals(site: Site) -> None:
    with expect_each_datagram_once(*(open_flow(site, SOCK_DGRAM, version) for version in (4, 6))) as outlast_lease:
        outlast_lease()


def test_underlay_carries_no_cleartext(site: Site) -> None:
    flow, underlay = open_flow(site, SOCK_DGRAM), site.mesh.testbed.underlay
    namespace = underlay.host(1).namespace
    with socket_in(namespace, socket.SOCK_RAW, socket.AF_PACKET) as capture, socket_in(namespace, SOCK_DGRAM) as host:
        capture.settimeout(flow.client.gettimeout())
        capture.bind(("eth0", _ALL_PROTOCOLS))
        for _ in range(10):
            flow.client.send(b"a secret")
            assert flow.server.recv(99) == b"a secret"
        host.sendto(b"the end", (underlay.host(2).address, 9))
        frames = read_until(capture, b"the end")
    assert len(frames) > 10 and b"a secret" not in b"".join(frames)


@pytest.mark.parametrize("version", [4, 6])
def test_conntrack_follows_a_stream_with_losses_to_its_end(site: Site, version: int) -> None:
    mesh, flow = site.mesh, open_flow(site, SOCK_STREAM, version)
    rule = "udp dport 6783 udp length > 1000 numgen inc mod 50 0 drop"
    mesh.execute(2, "nft", f"table ip loss {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}")
    try:
        transfer(flow.client, flow.server, 8)
    finally:
        mesh.execute(2, "nft", "delete table ip loss")
    flow.client.shutdown(socket.SHUT_WR)
    assert flow.server.recv(1) == b""
    port, hosts = flow.client.getsockname()[1], [mesh.testbed.underlay.host(number).namespace for number in (1, 2)]
    wait_until("conntrack has the FIN", lambda: all(read_states(host)[port] == CLOSE_WAIT for host in hosts), TIMEOUT_S)


@pytest.mark.parametrize(("host", "direction"), [(1, "oifname"), (2, "iifname")])
def test_rule_for_the_tap_stops_a_flow(site: Site, host: int, direction: str) -> None:
    flow, rule = open_flow(site, SOCK_DGRAM), f'{direction} "{TAP_NAME}" meta l4proto udp drop'
    site.mesh.execute(
        host, "nft", f"table bridge deny {{ chain c {{ type filter hook forward priority 0; {rule}; }}; }}"
    )
    try:
        wait_until("the rule takes effect", lambda: is_blocked(flow), TIMEOUT_S, 0)
    finally:
        site.mesh.execute(host, "nft", "delete table bridge deny")


def test_pod_cannot_send_into_the_flow_of_another(site: Site) -> None:
    flow = open_flow(site, SOCK_DGRAM)
    with site.near.open_socket(SOCK_DGRAM) as forger:
        forger.setsockopt(socket.IPPROTO_IP, socket.IP_TRANSPARENT, 1)
        forger.bind(flow.client.getsockname())
        for _ in range(5):
            forger.sendto(b"forged", flow.server.getsockname())
            flow.echo()


def test_ingress_filter_on_the_tap_gets_every_packet(site: Site) -> None:
    mesh, flow = site.mesh, open_flow(site, SOCK_DGRAM)
    place = "dev", TAP_NAME, "ingress", "pref", "100"
    mesh.execute(2, "tc", "qdisc", "replace", "dev", TAP_NAME, "clsact")
    mesh.execute(2, "tc", "filter", "add", *place, "bpf", "bytecode", "1,6 0 0 0")
    try:
        wait_until("the flow takes the full path", lambda: mesh.count_full_path(flow, 2) >= 100, TIMEOUT_S)
    finally:
        mesh.execute(2, "tc", "filter", "del", *place)
    await_path(mesh, flow)


def test_flows_are_cached_again_after_a_restart_and_a_change_of_the_data_path() -> None:
    with cached_mesh(over_sleeve=True) as mesh:
        ends = mesh.add_container(1), mesh.add_container(2)
        flow = mesh.connect(*ends, SOCK_STREAM, nat=True)
        mesh.await_cached(flow)
        mesh.testbed.routers[1].stop(kill=True)
        mesh.start(1, "on")
        mesh.await_cached(flow)
        for host in (1, 2):
            mesh.testbed.underlay.clear(host)
        mesh.await_links()
        mesh.await_cached(flow)
        mesh.testbed.underlay.block_fastdp(2)
        mesh.await_cached(flow)
