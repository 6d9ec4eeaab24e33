"""The standby takes over, in the inviting cluster as in the joining one, and TCP connections survive.

`pytest -s` prints how long the traffic paused.
"""

import contextlib
import signal
import socket
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

import pytest

from lab.net import inside, run
from lab.router import wait_until
from tests.clusterset import TIMEOUT_S, ClusterSet, GatewayPod, KubeCluster, Pod, await_reply, create_cluster_set
from tests.weave_py.kubernetes.clusters.gateway.sockets import connect_pods, run_stream
from weave_py.kubernetes.clusters.gateway.election import LeaseTiming
from weave_py.kubernetes.clusters.names import GATEWAY_NAME, NAMESPACE, SIGNAL_PORT

pytestmark = pytest.mark.release
both_sides = pytest.mark.parametrize("side", ["west", "east"], ids=["inviting", "joining"])
ACTIVE = "weave_gateway_active"


@dataclass
class Pair:
    """West has one public port, which leads to node 1. The pods are on node 1, too."""

    clusters: ClusterSet
    west: KubeCluster
    east: KubeCluster
    in_west: Pod
    in_east: Pod

    def await_traffic(self) -> None:
        await_reply(self.in_west, self.east.translate(self.in_east.address))

    @contextlib.contextmanager
    def keep_connections(self) -> Iterator[None]:
        """Check that a stream survives the block, and idle connections whichever end speaks or closes first."""
        address = self.east.translate(self.in_east.address)
        with contextlib.ExitStack() as stack:
            busy, first, second, closing = (
                stack.enter_context(connect_pods(self.in_west, self.in_east, address)) for _ in range(4)
            )
            with run_stream(*busy, pause=0.05):
                yield
            for speaker, listener in (first, second[::-1]):
                speaker.sendall(b"?")
                assert listener.recv(1) == b"?"
                listener.sendall(b"!")
                assert speaker.recv(1) == b"!"
            closing[0].shutdown(socket.SHUT_WR)
            assert closing[1].recv(1) == b""

    def fail_over(self, cluster: KubeCluster, fault: Callable[[GatewayPod], object]) -> GatewayPod:
        """Apply a fault to the active gateway, wait for the standby's traffic, and return the previous one."""
        previous = cluster.active
        with self.keep_connections():
            started = time.monotonic()
            fault(previous)
            wait_until("the standby takes over", lambda: cluster.find_active() not in (None, previous), TIMEOUT_S, 0.05)
            wait_until("it is published", lambda: is_published(cluster), TIMEOUT_S, 0.05)
            self.await_traffic()
            print(f"traffic resumed {time.monotonic() - started:.1f} s after the fault")
        return previous


def is_published(cluster: KubeCluster) -> bool:
    status = cluster.read_status()
    return status is not None and status.gateway_pod == cluster.active.name


@contextlib.contextmanager
def start_pair(via: tuple[int, ...] = (1,)) -> Iterator[Pair]:
    with create_cluster_set() as clusters:
        west, east = clusters.add("west", nodes=2), clusters.add("east", nodes=2)
        west.invite(via=via, gateways=(2, 1))
        east.join(west, gateways=(2, 1))
        clusters.await_connected()
        yield Pair(clusters, west, east, west.add_pod("pod"), east.add_pod("pod"))


@pytest.fixture(scope="module")
def started() -> Iterator[Pair]:
    with start_pair() as pair:
        yield pair


@pytest.fixture
def pair(started: Pair) -> Iterator[Pair]:
    started.await_traffic()
    yield started
    for cluster in (started.west, started.east):
        assert not cluster.api.refused
        assert not any("Traceback" in gateway.log for gateway in cluster.gateways)
        if sum(gateway.process.poll() is None for gateway in cluster.gateways) < 2:
            cluster.start_gateway(2 if cluster.active.node is cluster.nodes[0] else 1)


def await_standby(gateway: GatewayPod) -> None:
    """Wait until a previous holder runs as the standby, without having exited."""
    wait_until("it is ready as the standby", lambda: gateway.log.count("weave gateway") > 1, TIMEOUT_S)
    wait_until("it is ready as the standby", lambda: gateway.read_metric(ACTIVE) == 0, TIMEOUT_S)
    assert gateway.process.poll() is None


@both_sides
def test_standby_replaces_a_killed_gateway(pair: Pair, side: str) -> None:
    pair.fail_over(getattr(pair, side), lambda gateway: gateway.process.kill())


@both_sides
def test_standby_replaces_a_frozen_gateway_which_resigns_when_it_thaws(pair: Pair, side: str) -> None:
    cluster = getattr(pair, side)
    previous = pair.fail_over(cluster, lambda gateway: gateway.process.send_signal(signal.SIGSTOP))
    with pair.keep_connections():
        previous.process.send_signal(signal.SIGCONT)
        await_standby(previous)
    assert cluster.active is not previous


@both_sides
def test_deleted_gateway_releases_the_lease(pair: Pair, side: str) -> None:
    cluster = getattr(pair, side)
    previous = pair.fail_over(cluster, cluster.delete_gateway)
    assert previous.process.returncode == 0
    assert f"in place of {previous.name}" not in cluster.active.log


def test_connection_survives_a_rolling_update_that_returns_the_gateway_to_its_node(pair: Pair) -> None:
    """That node's conntrack still has the connection, with a window that it has long left."""
    east = pair.east
    address = east.translate(pair.in_east.address)

    def replace_active() -> None:
        number = east.nodes.index(pair.fail_over(east, east.delete_gateway).node) + 1
        east.start_gateway(number)

    if east.active.node is pair.in_east.node:
        replace_active()
    with connect_pods(pair.in_west, pair.in_east, address) as (near, far):
        for _ in range(2):
            replace_active()
            # More than any window.
            for _ in range(1000):
                near.sendall(bytes(10_000))
                with far.makefile("rb") as received:
                    assert len(received.read(10_000)) == 10_000


def cut_off_api_server(cluster: KubeCluster, *gateways: GatewayPod) -> contextlib.ExitStack:
    healing = contextlib.ExitStack()
    for gateway in gateways:
        rule = f"type filter hook output priority 0; ip daddr {cluster.nat_gateway.lan_prefix}.1 drop;"
        gateway.run("nft", f"table ip outage {{ chain out {{ {rule} }}; }}")
        healing.callback(run, *inside(gateway.namespace, "nft", "delete table ip outage"))
    return healing


def test_gateway_that_cannot_reach_the_api_server_resigns_when_its_successor_tells_it(pair: Pair) -> None:
    cluster = pair.east
    with contextlib.ExitStack() as stack:
        previous = pair.fail_over(cluster, lambda gateway: stack.enter_context(cut_off_api_server(cluster, gateway)))
        await_standby(previous)
        pair.await_traffic()


@both_sides
def test_gateway_that_reaches_only_other_clusters_makes_way_for_its_successor(pair: Pair, side: str) -> None:
    def isolate_gateway(gateway: GatewayPod) -> None:
        stack.enter_context(cut_off_api_server(getattr(pair, side), gateway))
        rule = f"type filter hook input priority 0; ip saddr 10.0.0.0/8 udp dport {SIGNAL_PORT} drop;"
        gateway.run("nft", f"table ip outage {{ chain in {{ {rule} }}; }}")

    with contextlib.ExitStack() as stack:
        previous = pair.fail_over(getattr(pair, side), isolate_gateway)
        if side == "east":
            await_standby(previous)
            assert "makes way for its successor" in previous.log
    await_standby(previous)


def test_outage_of_the_api_server_stops_no_traffic(pair: Pair) -> None:
    west = pair.west
    active, running = west.active, [gateway for gateway in west.gateways if gateway.process.poll() is None]
    wait_until("both are ready", lambda: all(each.request("/ready")[0] == 200 for each in running), TIMEOUT_S)
    with cut_off_api_server(west, *running), pair.keep_connections():
        time.sleep(2 * LeaseTiming().duration)
        assert [gateway.request("/ready")[0] for gateway in running] == [200, 200]
        assert active.read_metric(ACTIVE) == 1


def test_renewals_that_time_out_cause_no_failover(pair: Pair) -> None:
    west, delayed = pair.west, 3

    def count_writes() -> int:
        return sum((asked.method, asked.resource) == ("PUT", "leases") for asked in list(west.api.requests))

    active, before = west.active, len(west.api.requests)
    enough = count_writes() + delayed + 2
    west.api.hang(method="PUT", path="leases", times=delayed)
    wait_until("renewals succeed again", lambda: count_writes() >= enough, TIMEOUT_S)
    claims = [asked.body for asked in west.api.requests[before:] if (asked.method, asked.resource) == ("PUT", "leases")]
    assert {claim["spec"]["holderIdentity"] for claim in claims if claim} == {active.name}


@contextlib.contextmanager
def drop_packets(namespace: str, match: str, hook: str = "forward") -> Iterator[None]:
    chain = f"chain pass {{ type filter hook {hook} priority -10; {match} drop; }}"
    run(*inside(namespace, "nft", f"table ip fault {{ {chain}; }}"))
    try:
        yield
    finally:
        run(*inside(namespace, "nft", "delete table ip fault"))


def test_gateway_whose_node_reaches_no_other_cluster_yields_to_the_standby(pair: Pair) -> None:
    east, previous = pair.east, pair.east.active
    with drop_packets(east.nat_gateway.namespace, f"ip saddr {previous.node.host.address} oifname wan"):
        wait_until("the standby takes over", lambda: east.find_active() not in (None, previous), TIMEOUT_S)
        pair.await_traffic()
    await_standby(previous)


def test_link_is_unreachable_while_the_gateway_has_the_api_server_but_reaches_no_other_node(pair: Pair) -> None:
    active = pair.east.active
    (standby,) = (one for one in pair.east.gateways if one is not active and one.process.poll() is None)
    pair.clusters.await_connected()
    with drop_packets(active.namespace, f"ip saddr {standby.address}", "prerouting"):
        pair.west.await_status("no pod answers", lambda status: status.others[0].state == "unreachable")
    pair.clusters.await_connected()


def test_link_is_connected_while_only_the_standby_is_out_of_reach(pair: Pair) -> None:
    west, east, active = pair.west, pair.east, pair.east.active
    (standby,) = (one for one in east.gateways if one is not active and one.process.poll() is None)
    metadata = {"name": "kube-dns", "namespace": NAMESPACE, "labels": {"kubernetes.io/service-name": "kube-dns"}}
    witness = {"metadata": metadata, "addressType": "IPv4", "endpoints": [{"addresses": [pair.in_east.address]}]}
    pair.clusters.await_connected()
    with drop_packets(active.namespace, f"ip daddr {standby.address}"):
        west.await_status("no pod answers", lambda status: status.others[0].state == "unreachable")
        east.api.objects.put("endpointslices", witness)
        pair.clusters.await_connected()
        assert east.active is active


def test_both_clusters_report_a_link_that_delivers_no_packets_to_pods(pair: Pair) -> None:
    def is_reported(cluster: KubeCluster) -> bool:
        status = cluster.read_status()
        return status is not None and "no-delivery" in [problem.code for _, problem in status.list_problems()]

    pair.clusters.await_connected()
    with contextlib.ExitStack() as stack:
        for gateway in pair.east.gateways:
            stack.enter_context(drop_packets(gateway.namespace, ""))
        for cluster in (pair.west, pair.east):
            wait_until(f"{cluster.name} reports it", partial(is_reported, cluster), TIMEOUT_S)
    pair.clusters.await_connected()


def test_holder_recreates_a_deleted_lease(pair: Pair) -> None:
    active, objects = pair.west.active, pair.west.api.objects
    objects.remove("leases", GATEWAY_NAME, NAMESPACE)
    wait_until("the Lease exists", lambda: bool(objects.all("leases")), TIMEOUT_S)
    assert pair.west.active is active


def test_standby_replaces_a_gateway_whose_node_dies_with_the_address_that_was_dialled() -> None:
    with start_pair(via=(2,)) as pair:
        west, east = pair.west, pair.east
        west.invite(via=(2, 1))
        east.change_settings(inviter_addresses=west.settings.addresses)
        wait_until("east knows both", lambda: len(east.active.read_report()["Router"]["Targets"]) == 2, TIMEOUT_S)
        pair.await_traffic()
        for cluster in (west, east):
            pair.fail_over(cluster, lambda gateway, cluster=cluster: cluster.power_off(gateway.node))
