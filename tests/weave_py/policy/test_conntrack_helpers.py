"""What a conntrack helper admits shares the verdict of its control connection.

A TFTP server answers from another port, which no policy names.
"""

import socket

import pytest

from lab.router import socket_in, wait_until
from tests.weave_py.policy import test_ended_connections
from tests.weave_py.policy.daemons import nft
from tests.weave_py.policy.names.resolvers import PORT
from tests.weave_py.policy.test_ended_connections import flush_entries, passes
from tests.weave_py.policy.test_running_connections import CART, FRONT, MASQUERADING, SERVICE, Rules, Scene
from weave_py.policy.flows import counters

pytestmark = pytest.mark.release
scene = test_ended_connections.scene
_TIMEOUT_S = 30
_SERVICE_PORT = 69
_ALLOWING = Rules([{"ports": [{"protocol": "UDP", "port": PORT}]}])
_TFTP = f"""table ip tftp {{
    ct helper tftp {{ type "tftp" protocol udp; }}
    chain service {{ type nat hook prerouting priority -95; udp dport {_SERVICE_PORT} dnat to {CART}:{PORT}; }}
    chain assign {{ type filter hook prerouting priority 0; udp dport {PORT} ct helper set "tftp"; }}
}}"""


def request_file(scene: Scene, dialled: tuple[str, int]) -> tuple[socket.socket, socket.socket]:
    for node in scene.place.hosts:
        nft(scene.place, _TFTP, node)
    scene.change(_ALLOWING)
    client, listener, server = (
        scene.clients.enter_context(socket_in(scene.place.pods[pod], socket.SOCK_DGRAM)) for pod in (FRONT, CART, CART)
    )
    client.settimeout(_TIMEOUT_S)
    listener.settimeout(_TIMEOUT_S)
    listener.bind((CART, PORT))
    client.sendto(b"\0\1file\0octet\0", dialled)
    server.connect(listener.recvfrom(100)[1])
    return client, server


def start_transfer(scene: Scene, dialled: tuple[str, int]) -> tuple[socket.socket, socket.socket]:
    client, server = request_file(scene, dialled)
    server.send(b"data")
    client.connect(client.recvfrom(100)[1])
    assert passes(client, server, _TIMEOUT_S)
    return client, server


@pytest.mark.parametrize(
    ("dialled", "has_master"), [(CART, True), (SERVICE, True), (SERVICE, False), (MASQUERADING, True)]
)
def test_transfer_passes_exactly_while_its_request_is_allowed(scene: Scene, dialled: str, has_master: bool) -> None:
    client, server = start_transfer(scene, (dialled, PORT))
    for node in () if has_master else scene.place.hosts:
        flush_entries(scene, node)
    for denying in (_ALLOWING._replace(egress=[]), Rules([])):
        scene.change(_ALLOWING)
        assert passes(server, client, _TIMEOUT_S) and passes(client, server, _TIMEOUT_S)
        scene.change(denying)
        assert not passes(server, client, 0.3) and not passes(client, server, 0.3)


def test_transfer_that_outlasts_its_request_is_judged_by_the_port_after_nat(scene: Scene) -> None:
    client, server = start_transfer(scene, (SERVICE, _SERVICE_PORT))
    flush_entries(scene, "n1")
    nft(scene.place, "add chain inet weave_npc foreign")
    wait_until("the table is replaced", lambda: "foreign" not in nft(scene.place, "list chains inet"), _TIMEOUT_S)
    scene.change(_ALLOWING, scene.daemons[0])
    assert passes(server, client, _TIMEOUT_S) and passes(client, server, _TIMEOUT_S)
    scene.change(_ALLOWING._replace(egress=[{"ports": [{"protocol": "UDP", "port": _SERVICE_PORT}]}]))
    assert not passes(server, client, 0.3) and not passes(client, server, 0.3)


@pytest.mark.parametrize("is_allowed", [True, False])
def test_announced_transfer_starts_only_if_its_request_is_still_allowed(scene: Scene, is_allowed: bool) -> None:
    client, server = request_file(scene, (CART, PORT))
    # The second change shows that the review of the first is complete.
    for _ in range(2):
        scene.change(_ALLOWING if is_allowed else Rules([]))
    assert passes(server, client, _TIMEOUT_S if is_allowed else 1) == is_allowed


def test_transfer_is_no_flow_of_its_own(scene: Scene) -> None:
    start_transfer(scene, (CART, PORT))
    ends = socket.inet_aton(FRONT), socket.inet_aton(CART)
    sightings = scene.place.on_host("n1", lambda: counters.list_tracked_flows(ends))
    assert [one[:4] for one in sightings if set(one[:2]) == set(ends)] == [(*ends, socket.IPPROTO_UDP, PORT)]
