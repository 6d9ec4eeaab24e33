"""A gateway without a standby on another node reports the loss of its overlay, and no system pod fails its link."""

import socket
from unittest.mock import Mock

import pytest

from tests.clusterset import create_cluster_set
from tests.weave_py.clusters.gateway.sockets import open_socket
from tests.weave_py.clusters.gateway.test_failover import drop_packets
from weave_py.clusters.gateway.overlay import SERVER_PORT, OverlayCheck
from weave_py.clusters.names import NAMESPACE


@pytest.mark.parametrize(
    ("first", "later", "is_cut_off"),
    [
        ({"a": True, "b": False}, {"a": False, "b": False}, True),
        ({"a": True, "b": True}, {"a": False, "b": True}, False),
        ({"a": False}, {"a": False}, False),
        ({"a": True}, {"b": False}, False),
    ],
    ids=["all silent", "one answers", "never answered", "no longer ready"],
)
def test_only_ready_servers_that_have_answered_count(first: dict, later: dict, is_cut_off: bool) -> None:
    check = OverlayCheck(Mock(), dict)
    for answers in first, later, later, later:
        assert not check.is_cut_off()
        check.record_round(answers)
    assert check.is_cut_off() is is_cut_off


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("gateways", [(1,), (1, 1)], ids=["no standby", "standby on the same node"])
def test_silent_dns_pod_is_reported_and_fails_no_link(gateways: tuple[int, ...]) -> None:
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
            with drop_packets(pod.node.host.namespace, f"ip saddr {east.nodes[0].host.address}", "prerouting"):
                east.await_status("it is reported", lambda status: "DNS pods" in str(status.others[0].problem))
                assert [one.read_status().others[0].state for one in (west, east)] == ["connected"] * 2
        east.await_status("it has ended", lambda status: not status.others[0].problem)
        assert not any("gets its turn" in gateway.log for gateway in (*west.gateways, *east.gateways))
