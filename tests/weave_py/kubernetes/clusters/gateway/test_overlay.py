"""A gateway without a standby on another node is not connected once it has lost its overlay."""

import socket
from unittest.mock import AsyncMock, Mock

import pytest

from tests.clusterset import create_cluster_set
from tests.weave_py.kubernetes.clusters.gateway.sockets import open_socket
from tests.weave_py.kubernetes.clusters.gateway.test_failover import drop_packets
from weave_py.kubernetes.clusters.gateway import probes
from weave_py.kubernetes.clusters.gateway.probes import SERVER_PORT, PathProbes
from weave_py.kubernetes.clusters.names import DNS_PORT, NAMESPACE


@pytest.mark.parametrize(
    ("servers", "replicas", "standby", "is_cut_off"),
    [
        pytest.param({"1": "up", "2": "down"}, "1", "", True, id="other nodes are silent"),
        pytest.param({"2": "down", "3": "up"}, "1", "", False, id="one answers"),
        pytest.param({"1": "down"}, "1", "", False, id="single node"),
        pytest.param({"2": "down"}, "1", "10.32.0.2", True, id="standby on the same node"),
        pytest.param({"2": "down"}, "13", "10.32.0.2", False, id="standby on another node"),
        pytest.param({"2": "down"}, "13", "", True, id="dead standby"),
    ],
)
async def test_silent_servers_count_unless_probes_cross_the_overlay(
    monkeypatch: pytest.MonkeyPatch, servers: dict, replicas: str, standby: str, is_cut_off: bool
) -> None:
    monkeypatch.setattr(probes, "_query_server", AsyncMock(side_effect=lambda address: address == "up"))
    pods = {SERVER_PORT: servers, DNS_PORT: dict.fromkeys(replicas, "")}
    check = PathProbes(Mock(), Mock(node="1"), lambda: (standby, False))
    check.list_system_pods = pods.__getitem__
    for _ in range(3):
        assert not check.find_cut_off(b"")
        with monkeypatch.context() as patch:
            patch.setattr(probes.asyncio, "sleep", AsyncMock(side_effect=[None]))
            with pytest.raises(StopAsyncIteration):
                await check.list_tasks()["overlay-check"]()
    assert bool(check.find_cut_off(b"")) is is_cut_off


@pytest.mark.release
@pytest.mark.release
@pytest.mark.parametrize("gateways", [(1,), (1, 1)], ids=["no standby", "standby on the same node"])
def test_lost_overlay_is_unreachable_on_both_sides_and_moves_no_lease(gateways: tuple[int, ...]) -> None:
    with create_cluster_set() as clusters:
        west, east = clusters.add("west"), clusters.add("east", nodes=2)
        pod = east.add_pod("dns", 2)
        metadata = {"name": "kube-dns", "namespace": NAMESPACE, "labels": {"kubernetes.io/service-name": "kube-dns"}}
        endpoints = [{"addresses": [pod.address], "nodeName": pod.node.name}]
        content = {"addressType": "IPv4", "endpoints": endpoints, "ports": [{"protocol": "UDP", "port": SERVER_PORT}]}
        east.api.objects.put("endpointslices", {"metadata": metadata, **content})
        with (
            open_socket(pod, pod.address, socket.SOCK_DGRAM) as server,
            drop_packets(pod.namespace, f"udp dport != {SERVER_PORT}", "input"),
        ):
            west.invite()
            east.join(west, gateways=gateways)
            clusters.await_connected()
            server.bind((pod.address, SERVER_PORT))
            server.sendto(*server.recvfrom(512))
            # From now on the kernel answers, so only the lost overlay can cause silence.
            server.close()
            with drop_packets(pod.node.host.namespace, f"ip saddr {east.nodes[0].host.address}", "prerouting"):
                east.await_status("it is reported", lambda status: "DNS pods" in str(status.others[0].problem))
                west.await_status("it is told", lambda status: "gateway of east, so" in str(status.others[0].problem))
                assert [one.read_status().others[0].state for one in (west, east)] == ["unreachable"] * 2
        clusters.await_connected()
        assert not any("gets its turn" in gateway.log for gateway in (*west.gateways, *east.gateways))
