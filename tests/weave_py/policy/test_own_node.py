"""At POSTROUTING, the rules exempt what the node has sent, but not what it routes with one of its own addresses."""

import socket
from contextlib import closing

from lab.router import socket_in
from tests.weave_py.policy.cases import OUTSIDE6, Cluster
from tests.weave_py.policy.frames import PORT, get_mac, make_datagram
from tests.weave_py.policy.nodes_kernel import Node
from tests.weave_py.policy.populated import populated
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.compiler.plan import Hook
from weave_py.policy.model.cluster import Model

GATEWAY, CLIENT = "fd00:32::1", OUTSIDE6.removeprefix("ext:")


def test_other_machine_gains_nothing_by_an_ipv6_address_of_the_node() -> None:
    """Linux refuses its own addresses as a source only in IPv4."""
    model = Model()
    spec = {"podSelector": {}, "ingress": [{"from": [{"ipBlock": {"cidr": f"{CLIENT}/128"}}]}]}
    policy = {"metadata": {"name": "client", "namespace": "shop"}, "spec": spec}
    cluster = Cluster({"fixture": "base", "policies": []}, model)
    cluster.apply("NetworkPolicy", policy)
    server = socket.inet_ntop(socket.AF_INET6, cluster.address("shop/db", 6))
    with (
        populated() as place,
        closing(Node(place, "n1", model, Options(hook=Hook.POSTROUTING))) as node,
        socket_in(place.pods[server], socket.SOCK_DGRAM, socket.AF_INET6) as receiver,
        socket_in(place.hosts["n1"], socket.SOCK_DGRAM, socket.AF_INET6) as on_node,
        socket_in(place.outside, socket.SOCK_RAW, socket.AF_PACKET) as outside,
    ):
        node.start(model.take_dirty())
        receiver.bind((server, PORT))
        receiver.settimeout(30)
        on_node.sendto(b"node", (server, PORT))
        assert receiver.recv(99) == b"node"
        macs = get_mac(place.hosts["n1"]) + get_mac(place.outside)
        for source in (GATEWAY, place.underlay.host(1).address6, CLIENT):
            outside.sendto(macs + make_datagram(source, server, b"routed"), ("eth0", 0))
        assert receiver.recvfrom(99)[1][0] == CLIENT
