"""Most packets meet one rule of each base chain, and the chains of the last release are replaced without a gap."""

import contextlib
import re
import socket

import pytest

from lab.releases import LATEST_RELEASE
from lab.router import socket_in, wait_until
from tests.releases import require_release
from tests.weave_py.policy.cases import Cluster
from tests.weave_py.policy.churn import assert_undisturbed, load
from tests.weave_py.policy.daemons import daemons, nft
from tests.weave_py.policy.nodes_kernel import Node
from tests.weave_py.policy.site import Site
from tests.weave_py.policy.test_remote_ingress import isolate
from tests.weave_py.policy.test_running_connections import CART, FRONT
from tests.weave_py.shared.kube_api.api_server import ApiServer
from weave_py.policy.model.cluster import Model

pytestmark = pytest.mark.release

_PORT, _TIMEOUT_S = 7100, 30


@pytest.mark.parametrize(("client", "server"), [(FRONT, CART), ("10.32.0.1", "10.32.0.2")], ids=["pods", "hosts"])
def test_established_segments_leave_each_base_chain_in_its_first_rule(place: Site, client: str, server: str) -> None:
    model = Model()
    Cluster({"fixture": "base", "policies": [isolate("front", {}), isolate("cart", {})]}, model)
    model.ports = {place.ports[FRONT]: model.addresses(("shop", "front"))}
    with contextlib.ExitStack() as stack:
        stack.enter_context(contextlib.closing(Node(place, "n1", model))).start(model.take_dirty())
        sender, listener = (
            stack.enter_context(socket_in(place.namespace_of(end), socket.SOCK_STREAM)) for end in (client, server)
        )
        listener.bind((server, _PORT))
        listener.listen()
        sender.connect((server, _PORT))
        receiver = stack.enter_context(listener.accept()[0])
        chains = set()
        for table in ("inet weave_npc", "bridge weave_npc"):
            # Other chains see only first packets, or have a single rule.
            for chain in re.findall(r"chain (\S+) {\s+type filter .*\n.*\n\t\t", nft(place, f"list table {table}")):
                nft(place, f'add rule {table} {chain} index 0 meta l4proto tcp counter comment "after {chain}"')
                chains.add(chain)
        assert chains == {"ingress", "restore-group", "remote-ingress", "forward", "input"}
        for source, destination in ((sender, receiver), (receiver, sender)):
            source.sendall(b"x")
            assert destination.recv(1) == b"x"
        counts = re.findall(r'packets (\d+) bytes \d+ comment "after (\S+)"', nft(place, "list ruleset"))
        assert {chain for packets, chain in counts if packets == "0"} == chains


def test_upgrade_and_rollback_neither_leak_nor_lose_a_packet(
    place: Site, api: tuple[ApiServer, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    release = require_release(LATEST_RELEASE)
    api[0].objects.put("networkpolicies", isolate("cart"))
    with daemons(place, api[1], nodes=["n1"]) as (daemon,), load(place) as seen:
        for variables in ({"PYTHONPATH": str(release), "PYTHONSAFEPATH": "1"}, {}):
            daemon.stop()
            with monkeypatch.context() as patch:
                for name, value in variables.items():
                    patch.setenv(name, value)
                daemon.start()
            wait_until("traffic has met the new rules", lambda goal=seen.opened + 50: seen.opened > goal, _TIMEOUT_S)
    assert_undisturbed(seen)
