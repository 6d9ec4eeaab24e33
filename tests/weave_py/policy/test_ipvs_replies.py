"""Packets that IPVS takes for replies, and conntrack does not. Unlike in `test_ipvs`, a rule stands in for IPVS."""

import contextlib
import select
import socket

import pytest

from lab.router import socket_in
from tests.weave_py.policy.cases import Cluster
from tests.weave_py.policy.daemons import nft
from tests.weave_py.policy.nodes_kernel import Node
from tests.weave_py.policy.site import Site
from tests.weave_py.policy.test_remote_ingress import isolate
from tests.weave_py.policy.test_running_connections import BRIDGE, DB, FRONT
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.compiler.plan import Hook
from weave_py.policy.model.cluster import Model

_TIMEOUT_S, _SILENCE_S = 30, 0.2
_IPVS = f"""table ip ipvs {{
    chain reply {{ type filter hook forward priority 100; ip saddr {DB} udp sport 4242 ip saddr set {BRIDGE}; }}
}}"""


@pytest.mark.parametrize(
    ("app", "direction", "arrives"),
    [
        ("db", "Ingress", True),
        ("front", "Egress", True),
        ("db", "Egress", False),
        ("front", "Ingress", False),
    ],
)
def test_endpoints_packet_with_the_services_address_meets_the_rules_of_both_pods(
    place: Site, app: str, direction: str, arrives: bool
) -> None:
    model, closed = Model(), isolate(app)
    closed["spec"]["policyTypes"] = [direction]
    Cluster({"fixture": "base", "policies": [closed]}, model)
    with contextlib.ExitStack() as stack:
        node = stack.enter_context(contextlib.closing(Node(place, "n1", model, Options(Hook.POSTROUTING))))
        node.start(model.take_dirty())
        node.check()
        nft(place, _IPVS)
        stack.callback(nft, place, "delete table ip ipvs")
        client, server = (stack.enter_context(socket_in(place.pods[pod], socket.SOCK_DGRAM)) for pod in (FRONT, DB))
        client.bind((FRONT, 0))
        client.connect((BRIDGE, 4242))
        server.bind((DB, 4242))
        server.sendto(b"data", client.getsockname())
        assert bool(select.select([client], [], [], _TIMEOUT_S if arrives else _SILENCE_S)[0]) == arrives
