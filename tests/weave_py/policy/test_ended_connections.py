"""A connection stays ended exactly as long as it is denied, whatever happens to rules and conntrack entries."""

import contextlib
import select
import socket
from collections.abc import Iterator
from functools import partial
from ipaddress import ip_address, ip_network

import pytest

from lab.router import socket_in, wait_until
from tests.namespaces import within
from tests.weave_py.policy.daemons import Daemon, nft
from tests.weave_py.policy.names import resolvers
from tests.weave_py.policy.test_running_connections import (
    CART,
    DB,
    FRONT,
    MASQUERADED,
    NAT,
    SERVICE,
    Connection,
    Path,
    Rules,
    Scene,
)
from weave_py.policy.kernel import flows

pytestmark = pytest.mark.release

_TIMEOUT_S = 30
_IP_FREEBIND = 15
_NO_RETENTION = "review._ENDPOINT_RETENTION_S = review._RECHECK_INTERVAL_S = 0.1"
_TO_PODS = [{"to": [{"ipBlock": {"cidr": "10.32.0.0/12"}}], "ports": []}]


@pytest.fixture
def scene() -> Iterator[Scene]:
    with resolvers.make_site() as (place, resolver), contextlib.ExitStack() as stack:
        place.add_pod("n2", [CART, "fd00:32:1::2"])
        nft(place, NAT)
        yield Scene(place, resolver, stack)


def connect_tcp(
    scene: Scene, address: str, service: str = "", port: int = resolvers.PORT, client_port: int = 0
) -> tuple[socket.socket, socket.socket]:
    listener, client = (
        scene.clients.enter_context(socket_in(scene.place.pods[pod], socket.SOCK_STREAM)) for pod in (address, FRONT)
    )
    listener.bind((address, port))
    listener.listen()
    client.settimeout(_TIMEOUT_S)
    client.bind((FRONT, client_port))
    client.connect((service or address, port))
    return client, scene.clients.enter_context(listener.accept()[0])


def patch_review(monkeypatch: pytest.MonkeyPatch, statement: str) -> None:
    """It applies to the daemons that start afterwards."""
    program = f"from weave_py.policy import review; {statement}; from weave_py.programs.npc import main; main()"
    monkeypatch.setattr(Daemon, "program", ("-c", program))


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


def test_connection_of_a_lingering_pod_ends_when_a_policy_denies_it(scene: Scene) -> None:
    objects, daemon = scene.api.objects, scene.daemons[0]
    front = objects.get("pods", "front", "shop")
    assert daemon.ask({"wait": [FRONT], "namespace": "shop", "name": "front", "uid": front["metadata"]["uid"]})["ok"]
    connection = scene.connect(Path(FRONT, DB, DB))
    objects.remove("pods", "front", "shop")
    daemon.await_lingering("shop/front")
    assert connection.passes_reply(_TIMEOUT_S)
    spec = {"podSelector": {"matchLabels": {"app": "db"}}}
    objects.put("networkpolicies", {"metadata": {"namespace": "shop", "name": "all"}, "spec": spec})
    connection.await_end()


def list_entries(scene: Scene, node: str) -> list[flows.TrackedFlow]:
    tracked = scene.place.on_host(node, lambda: flows.list_tracked_flows([socket.inet_aton(CART)]))
    return [one for one in tracked if one.flow.port == resolvers.PORT]


def flush_entries(scene: Scene, node: str) -> None:
    scene.place.on_host(node, partial(flows.delete_entries, list_entries(scene, node)))


def is_ended(scene: Scene, node: str) -> bool:
    return any(one.flow.port == resolvers.PORT for one in scene.place.on_host(node, flows.list_ended))


def test_connection_stays_ended_after_the_loss_of_its_table_or_its_entry(scene: Scene) -> None:
    client, server = connect_tcp(scene, CART)
    scene.change(denying := Rules([], _TO_PODS))
    assert not is_ended(scene, "n1")
    nft(scene.place, f"delete table inet {flows.TABLE}", "n2")
    wait_until("the table is restored", lambda: is_ended(scene, "n2"), _TIMEOUT_S)
    assert not passes(server, client) and not passes(client, server)
    flush_entries(scene, "n2")
    scene.change(denying, scene.daemons[1])
    assert is_ended(scene, "n2") and not passes(server, client)


def test_allowed_connection_that_is_tracked_backwards_continues(scene: Scene) -> None:
    scene.change(rules := Rules([{"ports": [{"port": resolvers.PORT}]}], _TO_PODS))
    client, server = connect_tcp(scene, CART)
    flush_entries(scene, "n2")
    assert passes(server, client, _TIMEOUT_S)
    scene.change(rules)
    assert passes(client, server, _TIMEOUT_S) and passes(server, client, _TIMEOUT_S)


def test_former_server_reaches_only_a_fixed_port_that_allows_it(scene: Scene) -> None:
    direct = Path(FRONT, CART, CART)
    clients = ((direct, 7000), (direct, 6000), (direct, 50_000), (MASQUERADED, 7001))
    allowed, *denied = (scene.connect(*client) for client in clients)
    scene.change(Rules([], _TO_PODS))
    allowed.await_end()
    scene.change(Rules([{"ports": [{"protocol": "UDP", "port": port} for port in (7000, 7001, 50_000)]}], _TO_PODS))
    assert allowed.passes_reply(_TIMEOUT_S)
    assert not any(connection.passes_reply(0.5) for connection in denied)


@pytest.mark.parametrize("version", [4, 6])
def test_stream_to_an_outside_client_continues_only_to_a_fixed_port(
    scene: Scene, version: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    pod, outside = resolvers.NEIGHBOUR[version == 6], resolvers.get_outside(5, version)
    # By the ports of the pod and of the client.
    expected = {(443, 20_000): False, (444, 50_000): False, (445, 62_000): False, (40_000, 50_001): False}
    expected |= {(446, 123): True, (7946, 7946): True, (447, 5060): True, (448, 51_820): True, (40_001, 3478): True}

    def open_socket(own: tuple[str, int], peer: tuple[str, int]) -> socket.socket:
        create = partial(socket.socket, socket.AF_INET6 if version == 6 else socket.AF_INET, socket.SOCK_DGRAM)
        sock = scene.clients.enter_context(within(scene.place.namespace_of(own[0]), create))
        sock.setsockopt(socket.SOL_IP, _IP_FREEBIND, 1)
        sock.bind(own)
        sock.connect(peer)
        return sock

    streams = {}
    for ports in expected:
        ends = (pod, ports[0]), (outside, ports[1])
        server, client = streams[ports] = open_socket(*ends), open_socket(*reversed(ends))
        assert passes(client, server, _TIMEOUT_S) and passes(server, client, _TIMEOUT_S)
    to = [{"ipBlock": {"cidr": str(ip_network(outside))}}]
    listed = [{"protocol": "UDP", "port": port} for port in (5060, 51_820)]
    scene.change(rules := Rules([], [{"to": to, "ports": ports} for ports in ([], [{"protocol": "UDP"}], listed)]))
    for ports, (server, client) in streams.items():
        timeout = _TIMEOUT_S if expected[ports] else 0.3
        assert passes(server, client, timeout) == passes(client, server, timeout) == expected[ports], ports
    # Once the entry has expired, the pod's datagram is a new connection, which its egress rules allow.
    tracked = scene.place.on_host("n1", lambda: flows.list_tracked_flows([ip_address(outside).packed]))
    scene.place.on_host("n1", partial(flows.delete_entries, [one for one in tracked if one.flow.port == 443]))
    patch_review(monkeypatch, "review.flows.read_udp_timeout = lambda: 0; review._RECHECK_INTERVAL_S = 0.1")
    scene.change(rules, scene.daemons[0])
    server, client = streams[443, 20_000]
    assert not passes(client, server, 0.3)
    wait_until("the pod's datagrams pass", partial(passes, server, client), _TIMEOUT_S)
    assert passes(client, server, _TIMEOUT_S) and not passes(*streams[444, 50_000], 0.3)


def test_client_of_a_denied_endpoint_reaches_the_next_one_from_the_same_port(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    patch_review(monkeypatch, _NO_RETENTION)
    first = scene.connect(Path(FRONT, SERVICE, CART), 50_000)
    scene.change(Rules(egress=[{"to": [{"ipBlock": {"cidr": f"{DB}/32"}}]}]), scene.daemons[0])
    first.await_end()
    first.client.close()
    nft(scene.place, f"insert rule ip proxy pre ip daddr {SERVICE} dnat to {DB}")
    scene.connect(Path(FRONT, SERVICE, DB), 50_000)


def test_tcp_and_udp_keep_their_endpoint_through_a_short_denial(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    client, server = connect_tcp(scene, CART, SERVICE)
    exchange = scene.connect(Path(FRONT, SERVICE, CART))
    nft(scene.place, f"insert rule ip proxy pre ip daddr {SERVICE} dnat to {DB}")
    scene.change(Rules(egress=[]))
    assert not passes(client, server, 0.3) and not passes(server, client, 0.3)
    scene.change(Rules())
    assert list_entries(scene, "n1") and passes(client, server, _TIMEOUT_S)
    assert exchange.passes_reply(_TIMEOUT_S)
    patch_review(monkeypatch, _NO_RETENTION)
    scene.change(Rules(egress=[]), scene.daemons[0])
    wait_until("a lasting denial frees the port", lambda: not list_entries(scene, "n1"), _TIMEOUT_S)


def test_udp_exchange_through_dnat_frees_its_ports_once_it_is_silent(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Each end that has sent anything seems to be still sending, so that no pause of this test counts as silence.
    stopped_clock = "f = review.flows; m = f.measure_silences; f.measure_silences = lambda: dict.fromkeys(m(), -1e6)"
    patch_review(monkeypatch, f"{_NO_RETENTION}; {stopped_clock}")
    _, streaming, retrying = (scene.connect(Path(FRONT, SERVICE, CART), port) for port in (50_000, 50_001, 50_002))
    scene.change(Rules(egress=[]), scene.daemons[0])
    wait_until("the entries are deleted", lambda: not list_entries(scene, "n1"), _TIMEOUT_S)
    scene.change(Rules(egress=[]))
    retrying.client.send(b"request")
    assert not streaming.passes_reply(0.1)
    assert max(scene.place.on_host("n1", flows.measure_silences).values()) < 3600
    scene.place.on_host("n1", partial(flows._UDP_TIMEOUT.write_text, "0"))

    def list_ports() -> set[int]:
        return {one.client_port for one in scene.place.on_host("n1", flows.list_ended)}

    wait_until("the silent exchange is over", lambda: 50_000 not in list_ports(), _TIMEOUT_S)
    assert {50_001, 50_002} <= list_ports()


def test_connection_is_forgotten_only_after_its_entry(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    patch_review(monkeypatch, "review._EXPIRY_INTERVAL_S = 0")
    connect_tcp(scene, CART)
    scene.change(Rules([]), scene.daemons[1])
    scene.change(Rules([]))
    assert is_ended(scene, "n2")
    flush_entries(scene, "n2")
    for _ in range(2):
        scene.change(Rules([]))
    assert not is_ended(scene, "n2")


@pytest.mark.parametrize(("rules", "node"), [(Rules([]), 1), (Rules(egress=[]), 0)], ids=["ingress", "egress"])
def test_packets_of_an_ended_connection_are_reported_as_drops(scene: Scene, rules: Rules, node: int) -> None:
    connection = scene.connect(Path(FRONT, CART, CART))
    scene.change(rules)

    def is_counted() -> bool:
        connection.client.send(b"request")
        return f'dport="{resolvers.PORT}",protocol="udp"' in scene.daemons[node].fetch("/metrics")[1]

    wait_until("the drop is counted", is_counted, _TIMEOUT_S)


def test_client_reopens_a_connection_that_the_rules_allow_without_a_review(scene: Scene) -> None:
    paths = (Path(FRONT, SERVICE, CART), Path(FRONT, CART, CART), Path(FRONT, DB, DB))
    connections = [scene.connect(path) for path in paths]
    scene.change(Rules(egress=[]))
    scene.daemons[0].stop()

    def is_answered(connection: Connection) -> bool:
        connection.client.send(b"request")
        return connection.passes_reply(0.3)

    assert not any(map(is_answered, connections * 2))
    nft(scene.place, "flush chain inet weave_npc egress")
    for connection in connections:
        wait_until("replies pass", partial(is_answered, connection), _TIMEOUT_S)
    scene.daemons[0].start()
    for connection in connections:
        connection.await_end()


def test_tcp_connection_that_is_picked_up_from_its_server_keeps_its_direction(scene: Scene) -> None:
    db = scene.api.objects.get("pods", "db", "shop")
    db["spec"]["containers"] = [{"name": "db", "ports": [{"containerPort": 6379}]}]
    scene.api.objects.put("pods", db)
    scene.change(Rules(egress=_TO_PODS))
    pairs = [connect_tcp(scene, CART), connect_tcp(scene, DB, port=6379)]
    rpc = connect_tcp(scene, CART, port=49152, client_port=1023)

    def list_entries() -> list[flows.TrackedFlow]:
        return flows.list_tracked_flows([socket.inet_aton(FRONT)])

    for node in scene.place.hosts:
        assert not any(one.may_be_reversed for one in scene.place.on_host(node, list_entries))
        scene.place.on_host(node, lambda: flows.delete_entries(list_entries()))
    assert all(passes(server, client, _TIMEOUT_S) for client, server in pairs)
    # This client sends first, and its privileged port does not make it the server.
    assert passes(*rpc, _TIMEOUT_S)
    pairs.append(rpc)
    from_client = Rules([{"from": [{"ipBlock": {"cidr": f"{FRONT}/32"}}]}], _TO_PODS)
    scene.change(from_client)
    assert all(passes(server, client, _TIMEOUT_S) and passes(client, server, _TIMEOUT_S) for client, server in pairs)
    scene.change(Rules([{"from": [{"ipBlock": {"cidr": f"{pod}/32"}} for pod in (CART, DB)]}], _TO_PODS))
    assert not any(passes(server, client, 0.1) or passes(client, server, 0.1) for client, server in pairs)
    scene.change(from_client)
    assert all(passes(client, server, _TIMEOUT_S) for client, server in pairs)
