"""Policies change under running connections, with NAT and DNS names: exactly the denied connections end.

Three verdicts must agree: the model's, the kernel's on a new connection, and the review's on a running one.
"""

import contextlib
import itertools
import select
import socket
from collections.abc import Iterator, Sequence
from functools import partial
from ipaddress import ip_address
from typing import Any, NamedTuple

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from lab.net import run
from lab.router import socket_in, wait_until
from tests.namespaces import within
from tests.weave_py.policy.cases import Cluster
from tests.weave_py.policy.daemons import Daemon, cluster, daemons, nft
from tests.weave_py.policy.models import apply_object
from tests.weave_py.policy.names import resolvers
from tests.weave_py.policy.names.resolvers import NUMBERS, Resolver, get_outside, look_up, make_record
from tests.weave_py.policy.site import Probe, Site
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.verdict import Ends, PolicyConnection, judge
from weave_py.policy.names.addresses import MAX_SET_ADDRESSES

pytestmark = pytest.mark.release

Document = dict[str, Any]
FRONT, CART, DB, BRIDGE = "10.32.1.1", "10.32.1.2", "10.32.1.3", "10.32.0.1"
SERVICE, MASQUERADING, LOCAL_SERVICE = "10.96.1.1", "10.96.1.2", "10.96.1.3"
NAT = f"""table ip proxy {{
    chain pre {{
        type nat hook prerouting priority -90; ip daddr {{ {SERVICE}, {MASQUERADING} }} dnat to {CART}
        ip daddr {LOCAL_SERVICE} dnat to {DB}
    }}
    chain post {{ type nat hook postrouting priority 100; ct original ip daddr {MASQUERADING} snat to {BRIDGE}; }}
}}"""
_PORTS = (resolvers.PORT, 8080)
_TIMEOUT_S = 30


class Path(NamedTuple):
    """A client dials an address and reaches a server, whose node sees the source `seen` if that is given."""

    client: str
    dialled: str
    server: str
    seen: str = ""
    name: str = ""
    port: int = resolvers.PORT


MASQUERADED = Path(FRONT, MASQUERADING, CART, BRIDGE)
BY_NAME = Path(FRONT, get_outside(7), get_outside(7), name="n7.example.com")
PATHS = [
    path._replace(port=port)
    for port in _PORTS
    for path in (
        MASQUERADED,
        BY_NAME,
        Path(FRONT, get_outside(8), get_outside(8), name="n8.eu.example.com"),
        Path(FRONT, get_outside(9), get_outside(9)),
        Path(FRONT, SERVICE, CART),
        Path(FRONT, LOCAL_SERVICE, DB),
        Path(DB, MASQUERADING, CART, BRIDGE),
        *(Path(client, server, server) for client, server in itertools.permutations((FRONT, CART, DB), 2)),
    )
]


class Rules(NamedTuple):
    """The one policy of the namespace. Each step is thus one event, without states in between."""

    ingress: Sequence[Document] = ({},)
    egress: Sequence[Document] = ({},)
    names: Sequence[str] = ("*.example.com",)


class Connection:
    """A UDP exchange, which unlike TCP shows at once whether a packet passes."""

    def __init__(self, place: Site, path: Path, server: socket.socket, client_port: int) -> None:
        self._server = server
        self.client = socket_in(place.pods[path.client], socket.SOCK_DGRAM)
        self.client.bind((path.client, client_port))
        self.client.connect((path.dialled, path.port))
        wait_until(f"{path} is open", self._send_request, _TIMEOUT_S)
        assert self.passes_reply(_TIMEOUT_S)

    def _send_request(self) -> bool:
        self.client.send(request := repr(self.client.getsockname()).encode())
        while select.select([self._server], [], [], 0.2)[0]:
            received, self._peer = self._server.recvfrom(100)
            if received == request:
                return True
        return False

    def passes_reply(self, timeout: float = 0.01) -> bool:
        self._server.sendto(b"reply", self._peer)
        return bool(select.select([self.client], [], [], timeout)[0] and self.client.recv(100))

    def await_end(self) -> None:
        wait_until("a denied connection ends", lambda: not self.passes_reply(0.05), _TIMEOUT_S)


class Scene:
    """Both nodes with weave-npc. Each change also denies one more port, whose connections show the reviews' end."""

    def __init__(self, place: Site, resolver: Resolver, stack: contextlib.ExitStack) -> None:
        self.place, self.resolver, self._stack = place, resolver, stack
        self.api, url = stack.enter_context(cluster(place))
        resolvers.add_dns_service(self.api)
        self.daemons = stack.enter_context(daemons(place, url))
        self.model = Model()
        Cluster({"fixture": "base", "policies": []}, self.model)
        self._servers: dict[tuple[str, int], socket.socket] = {}
        self.clients = stack.enter_context(contextlib.ExitStack())
        self._client_ports = itertools.count(40_000)
        self._marker = 10_000
        self.change(Rules())

    def connect(self, path: Path, client_port: int = 0) -> Connection:
        if path.name:
            within(self.place.pods[FRONT], partial(look_up, path.name))
        if (address := (path.server, path.port)) not in self._servers:
            server = self._stack.enter_context(socket_in(self.place.namespace_of(path.server), socket.SOCK_DGRAM))
            server.bind(address)
            self._servers[address] = server
        connection = Connection(self.place, path, self._servers[address], client_port or next(self._client_ports))
        self.clients.enter_context(connection.client)
        return connection

    def change(self, rules: Rules, restart: Daemon | None = None) -> None:
        """Return when both nodes have reviewed their connections."""
        outside = get_outside(1)
        markers = [self.connect(Path(pod, outside, outside, port=self._marker)) for pod in (FRONT, CART)]
        self._marker += 1
        if restart:
            restart.stop()
        self.api.objects.put("networkpolicies", policy := self._make_policy(rules))
        apply_object(self.model, "NetworkPolicy", policy)
        if restart:
            restart.start()
        for marker in markers:
            marker.await_end()
        status = self.daemons[0].status
        wait_until("the learner follows", lambda: status()["names"]["learning"] == bool(rules.names), _TIMEOUT_S)

    def _make_policy(self, rules: Rules) -> Document:
        names = ", ".join(f"{name}:{resolvers.PORT}/{kind}" for name in rules.names for kind in ("TCP", "UDP"))
        egress = [{"ports": _list_ports(*_PORTS), **rule} for rule in rules.egress]
        egress.append({"ports": _list_ports(53, self._marker)})
        spec = {"podSelector": {}, "ingress": list(rules.ingress), "egress": egress}
        annotations = {"weave.works/egress-names": names} if names else {}
        return {"metadata": {"namespace": "shop", "name": "all", "annotations": annotations}, "spec": spec}

    def predict(self, path: Path) -> bool:
        """The client's node sees the real source, and the server's node that after NAT."""
        server = ip_address(path.server).packed
        before, after = (
            judge(
                self.model,
                PolicyConnection(source, server, socket.IPPROTO_UDP, path.port),
                ends=Ends(self.model.owner(source), self.model.owner(server), (path.name,)),
            )
            for source in (ip_address(text).packed for text in (path.client, path.seen or path.client))
        )
        return before.egress.allowed and after.ingress.allowed

    def probe(self, paths: Sequence[Path], expected: Sequence[bool]) -> list[bool]:
        probes = [Probe(self.place.pods[path.client], path.client, path.dialled, "TCP", path.port) for path in paths]
        return self.place.reached(probes, expected)


def _list_ports(*ports: int) -> list[Document]:
    return [{"protocol": protocol, "port": port} for port in ports for protocol in ("TCP", "UDP")]


@pytest.fixture(scope="module")
def scene() -> Iterator[Scene]:
    with resolvers.make_site() as (place, resolver), contextlib.ExitStack() as stack:
        place.add_pod("n2", [CART, "fd00:32:1::2"])
        nft(place, NAT)
        # An entry must outlast a slow restart. Without it, a reply is a new connection, which ingress may allow.
        timeouts = [f"net.netfilter.nf_conntrack_{name}=3600" for name in ("udp_timeout", "udp_timeout_stream")]
        for host in place.hosts.values():
            run("ip", "netns", "exec", host, "sysctl", "-q", *timeouts)
        yield Scene(place, resolver, stack)


def draw_rules(field: str) -> st.SearchStrategy[list[Document]]:
    peers = [{"podSelector": {"matchLabels": {"app": app}}} for app in ("front", "cart", "db")]
    peers += [{"podSelector": {}}, *({"ipBlock": {"cidr": cidr}} for cidr in (f"{BRIDGE}/32", "10.96.0.0/12"))]
    ports = {"ports": st.sampled_from(_PORTS).map(_list_ports)}
    rule = st.fixed_dictionaries({field: st.lists(st.sampled_from(peers), max_size=3)}, optional=ports)
    return st.lists(rule, min_size=1, max_size=2)


_PATTERNS = st.sampled_from(("*.example.com", "*.eu.example.com", "n7.example.com", "n8.eu.example.com", "example.org"))
_RULES = st.builds(Rules, draw_rules("from"), draw_rules("to"), st.lists(_PATTERNS, min_size=1, max_size=2))


def follow_changes(scene: Scene, steps: Sequence[Rules]) -> None:
    scene.clients.close()
    scene.change(Rules())
    running = {path: scene.connect(path) for path in PATHS}
    for rules in steps:
        scene.change(rules)
        expected = {path: scene.predict(path) for path in PATHS}
        assert dict(zip(PATHS, scene.probe(PATHS, list(expected.values())), strict=True)) == expected
        for path, is_allowed in expected.items():
            if is_allowed and path in running:
                assert running[path].passes_reply(_TIMEOUT_S), path
            elif is_allowed:
                running[path] = scene.connect(path._replace(name=""))
            elif path in running:
                running.pop(path).await_end()


@pytest.mark.timeout(900)
@pytest.mark.parametrize("count", [4, 20])
def test_random_changes_end_exactly_the_connections_that_the_kernel_denies(scene: Scene, count: int) -> None:
    @settings(max_examples=count, deadline=None, suppress_health_check=list(HealthCheck), phases=[Phase.generate])
    @given(st.lists(_RULES, min_size=3, max_size=3))
    def run_example(steps: list[Rules]) -> None:
        follow_changes(scene, steps)

    run_example()


def test_masqueraded_connection_survives_if_its_server_allows_the_node(scene: Scene) -> None:
    follow_changes(scene, [Rules(ingress=[{"from": [{"ipBlock": {"cidr": f"{BRIDGE}/32"}}]}])])
    assert scene.predict(MASQUERADED)


@pytest.mark.parametrize("restarts", [False, True], ids=["running", "during a restart"])
def test_widened_name_keeps_its_connections_and_addresses(scene: Scene, restarts: bool) -> None:
    scene.change(Rules(egress=[], names=[BY_NAME.name]))
    connection = scene.connect(BY_NAME)
    scene.change(Rules(egress=[]), scene.daemons[0] if restarts else None)
    assert connection.passes_reply(_TIMEOUT_S) and scene.probe([BY_NAME], [True]) == [True]


def test_connection_to_an_evicted_address_ends_only_with_its_rule(scene: Scene) -> None:
    scene.change(Rules(egress=[]))
    connection = scene.connect(BY_NAME)
    for _ in range(MAX_SET_ADDRESSES // 200 + 1):
        records = [make_record("many.example.com", get_outside(next(NUMBERS))) for _ in range(200)]
        scene.resolver.records["many.example.com"] = records
        within(scene.place.pods[FRONT], lambda: look_up("many.example.com"))
    assert scene.daemons[0].status()["names"]["evictions"]
    for restart in (None, scene.daemons[0]):
        scene.change(Rules(egress=[]), restart)
        assert connection.passes_reply(_TIMEOUT_S)
    scene.change(Rules(egress=[], names=["example.org"]))
    connection.await_end()


def test_blocked_replies_are_explained_and_pass_once_the_connection_is_allowed_again(scene: Scene) -> None:
    scene.change(Rules())
    connection = scene.connect(Path(FRONT, DB, DB))
    scene.change(Rules(ingress=[{"from": [{"podSelector": {"matchLabels": {"app": "db"}}}]}]))
    connection.await_end()
    for port, is_listed in ((connection.client.getsockname()[1], True), (resolvers.PORT, False)):
        request = {"ask": "explain", "source": DB, "destination": FRONT, "port": f"{port}/udp"}
        (answer,) = scene.daemons[0].ask(request)["answer"]
        assert any("is dropped by table weave_npc_ended" in line for line in answer["text"]) == is_listed
    scene.change(Rules(egress=[{"to": [{"podSelector": {}}], "ports": []}]))
    wait_until("the former server's datagrams pass", connection.passes_reply, _TIMEOUT_S)


@pytest.mark.parametrize("is_running", [True, False], ids=["after a restart", "during a restart"])
def test_wildcard_is_narrowed_to_the_second_name_of_an_address(scene: Scene, is_running: bool) -> None:
    scene.change(Rules(egress=[]))
    address = get_outside(number := next(NUMBERS))
    scene.resolver.records["second.example.com"] = [make_record("second.example.com", address)]
    within(scene.place.pods[FRONT], partial(look_up, f"n{number}.example.com"))
    connection = scene.connect(Path(FRONT, address, address, name="second.example.com"))
    if is_running:
        scene.change(Rules(egress=[]), scene.daemons[0])
    scene.change(Rules(egress=[], names=["second.example.com"]), None if is_running else scene.daemons[0])
    assert connection.passes_reply(_TIMEOUT_S)


def test_connection_by_name_resumes_without_a_lookup_when_its_rule_returns(scene: Scene) -> None:
    scene.change(Rules(egress=[]))
    address = get_outside(number := next(NUMBERS))
    connection = scene.connect(path := Path(FRONT, address, address, name=f"n{number}.example.com"))
    scene.change(Rules(egress=[], names=[]))
    connection.await_end()
    scene.change(Rules(egress=[]))
    wait_until("replies pass", connection.passes_reply, _TIMEOUT_S)
    scene.connect(path._replace(name=""))


def test_denied_connection_ends_although_the_node_lists_its_server_as_external(scene: Scene) -> None:
    address = get_outside(next(NUMBERS))
    node = scene.api.objects.get("nodes", "n1")
    node["status"]["addresses"].append({"type": "ExternalIP", "address": address})
    scene.api.objects.put("nodes", node)
    scene.change(Rules())
    connection = scene.connect(Path(FRONT, address, address))
    scene.change(Rules(egress=[]))
    connection.await_end()
