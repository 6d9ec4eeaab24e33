"""The DSCP and ECN field of the tunnel's outer header, as the switch between two hosts sees them."""

import contextlib
import json
import socket
import sys

import pytest

from lab.net import inside, run
from lab.router import RANGE, socket_in, wait_until
from mesh.base.config import ROUTER_PRIORITY
from tests.clusters import cluster, mesh_links
from tests.e2e.cached_flows import TIMEOUT_S, Flow, Mesh
from tests.namespaces import within
from weave_py.router.bridge.firewall.plan import FirewallPlan
from weave_py.router.bridge.firewall.rules import Firewall

AF11, EF = 10, 46
NOT_ECT, ECT_0 = 0, 2
# `Flow.echo` sends 999 bytes, which no heartbeat or probe of the path MTU has.
_RULES = """table netdev seen {
    set marks { typeof ip dscp . ip ecn; flags dynamic; }
    chain port {
        type filter hook ingress device "PORT" priority 0
        udp length 1050-1075 add @marks { ip dscp . ip ecn }
    }
}"""
_NAMES = {"cs0": 0, "af11": AF11, "ef": EF, "not-ect": NOT_ECT, "ect0": ECT_0}


def read_outer_marks(mesh: Mesh, flow: Flow, host: int) -> set[tuple[int, ...]]:
    """The DSCP and ECN field of a host's datagrams that carry a burst of the flow."""
    nft = inside(mesh.testbed.underlay.switch, "nft")
    run(*nft, "-f", "-", stdin=_RULES.replace("PORT", f"p{host}"))
    flow.echo(20)
    marks = json.loads(run(*nft, "-j", "list set netdev seen marks"))["nftables"][1]["set"].get("elem", ())
    run(*nft, "delete table netdev seen")
    return {tuple(_NAMES.get(field, field) for field in mark["concat"]) for mark in marks}


@pytest.mark.parametrize("path", ["fastdp", "sleeve"])
def test_outer_header_has_the_dscp_of_the_flag_and_the_ecn_field_of_the_packet(path: str) -> None:
    with cluster(ipam=RANGE, fastdp=path == "fastdp") as testbed, contextlib.ExitStack() as sockets:
        mesh = Mesh(testbed, sockets)
        for host, flags in ((1, ("--dscp", str(EF))), (2, ())):
            flags += ("--flow-cache", "on") * (path == "fastdp")
            testbed.start(host, [1] * (host - 1), "--socket", str(testbed.directory / f"h{host}/weaver.sock"), *flags)
        testbed.await_links(mesh_links(2))
        if path == "fastdp":
            mesh.await_links()
        testbed.await_routes()
        flow = mesh.connect(mesh.add_container(1), mesh.add_container(2), socket.SOCK_DGRAM)
        for end in (flow.client, flow.server):
            end.setsockopt(socket.IPPROTO_IP, socket.IP_TOS, AF11 << 2 | ECT_0)

        def copies_ecn() -> bool:
            return {ecn for host in (1, 2) for _, ecn in read_outer_marks(mesh, flow, host)} == {ECT_0}

        def is_cached() -> bool:
            flow.echo(20)
            return all(mesh.report(host)["Counts"].get("hits") for host in (1, 2))

        if path == "fastdp":
            wait_until("the flow is cached", is_cached, TIMEOUT_S)
        else:
            wait_until("ECN is validated", copies_ecn, 3 * TIMEOUT_S)
        assert read_outer_marks(mesh, flow, 1) == {(EF, ECT_0)}
        assert read_outer_marks(mesh, flow, 2) == {(0, ECT_0)}


def test_rule_sets_the_dscp_of_an_ipv6_header_and_keeps_its_ecn_field() -> None:
    with cluster() as testbed:
        host = testbed.underlay.host(1).namespace
        within(host, Firewall(FirewallPlan("weave", mesh_port=6783, dscp=EF)).apply)
        with socket_in(host, socket.SOCK_DGRAM, socket.AF_INET6) as sock:
            sock.settimeout(TIMEOUT_S)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, ROUTER_PRIORITY)
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_TCLASS, AF11 << 2 | ECT_0)
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVTCLASS, 1)
            sock.bind(("::1", 6783))
            sock.sendto(b"frame", sock.getsockname())
            ((_, _, traffic_class),) = sock.recvmsg(5, socket.CMSG_SPACE(4))[1]
    assert int.from_bytes(traffic_class, sys.byteorder) == EF << 2 | ECT_0
