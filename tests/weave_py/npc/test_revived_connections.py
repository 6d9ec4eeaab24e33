"""A connection that was ended, allowed again and used again ends when it is denied once more."""

import contextlib
import select
import socket
from collections.abc import Iterator
from functools import partial

import pytest

from lab.router import socket_in, wait_until
from tests.weave_py.npc.daemons import nft
from tests.weave_py.npc.names import resolvers
from tests.weave_py.npc.test_running_connections import CART, DB, FRONT, MASQUERADED, NAT, Path, Rules, Scene

pytestmark = pytest.mark.slow
_TIMEOUT_S = 30
_TO_PODS = [{"to": [{"ipBlock": {"cidr": "10.32.0.0/12"}}], "ports": []}]


@pytest.fixture
def scene() -> Iterator[Scene]:
    with resolvers.make_site() as (place, resolver), contextlib.ExitStack() as stack:
        place.add_pod("n2", [CART, "fd00:32:1::2"])
        nft(place, NAT)
        yield Scene(place, resolver, stack)


def connect_tcp(scene: Scene, address: str) -> tuple[socket.socket, socket.socket]:
    listener, client = (
        scene.clients.enter_context(socket_in(scene.place.pods[pod], socket.SOCK_STREAM)) for pod in (address, FRONT)
    )
    listener.bind((address, resolvers.PORT))
    listener.listen()
    client.settimeout(_TIMEOUT_S)
    client.connect(listener.getsockname())
    return client, scene.clients.enter_context(listener.accept()[0])


def passes(sender: socket.socket, receiver: socket.socket, timeout: float = 1) -> bool:
    sender.send(b"data")
    return bool(select.select([receiver], [], [], timeout)[0] and receiver.recv(100))


@pytest.mark.parametrize("address", [CART, DB], ids=["two nodes", "one node"])
def test_tcp_connection_ends_again_although_its_server_sent_first(scene: Scene, address: str) -> None:
    client, server = connect_tcp(scene, address)
    denying = Rules([{"from": [{"ipBlock": {"cidr": f"{DB}/32"}}]}], _TO_PODS)
    scene.change(denying)
    scene.change(Rules(egress=_TO_PODS), scene.daemons[1])
    passes(server, client)
    assert passes(client, server, _TIMEOUT_S)
    scene.change(denying)
    wait_until("the connection ends", lambda: not passes(client, server), _TIMEOUT_S)


@pytest.mark.parametrize("path", [Path(FRONT, CART, CART), MASQUERADED], ids=["direct", "masqueraded"])
def test_udp_exchange_ends_again_although_its_server_sent_first(scene: Scene, path: Path) -> None:
    connection = scene.connect(path)
    scene.change(Rules([], _TO_PODS))
    scene.change(Rules([{"ports": [{"protocol": "UDP", "port": path.port}]}], _TO_PODS))
    connection.passes_reply(1)
    connection.client.send(b"request")
    wait_until("replies pass", lambda: connection.passes_reply(1), _TIMEOUT_S)
    scene.change(Rules([], _TO_PODS))
    connection.await_end()


@pytest.mark.slow
def test_ended_connection_does_not_survive_turning_policy_off_and_on(scene, monkeypatch):
    client, server = connect_tcp(scene, CART)
    scene.change(Rules([], _TO_PODS))
    with monkeypatch.context() as patch:
        patch.setenv("EXPECT_NPC", "0")
        for daemon in scene.daemons:
            daemon.stop()
            daemon.start(wait=False)
    tables = partial(nft, scene.place, "list tables")
    wait_until("the rules are gone", lambda: "weave_npc" not in tables("n1") + tables("n2"), _TIMEOUT_S)
    assert passes(server, client, _TIMEOUT_S)
    for daemon in scene.daemons:
        daemon.stop()
        daemon.start()
    scene.change(Rules([], _TO_PODS))
    assert not passes(server, client) and not passes(client, server)


def test_connection_that_was_denied_while_its_pod_was_missing_ends_when_the_pod_returns(scene: Scene) -> None:
    """The mirror of a static pod returns with the same UID. No policy selects this one."""
    objects, daemon = scene.api.objects, scene.daemons[0]
    front = objects.get("pods", "front", "shop")
    assert daemon.ask({"wait": [FRONT], "namespace": "shop", "name": "front", "uid": front["metadata"]["uid"]})["ok"]
    connection, marker = (scene.connect(Path(client, DB, DB)) for client in (FRONT, CART))
    objects.remove("pods", "front", "shop")
    connection.await_end()
    spec = {"podSelector": {"matchLabels": {"app": "db"}}}
    objects.put("networkpolicies", {"metadata": {"namespace": "shop", "name": "all"}, "spec": spec})
    marker.await_end()
    objects.put("pods", front)
    scene.connect(Path(FRONT, CART, CART))
    connection.await_end()
