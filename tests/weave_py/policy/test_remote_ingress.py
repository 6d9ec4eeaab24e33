"""Pods on two nodes send to each other between the same ports: only an allowed packet opens a way for replies."""

import contextlib
import itertools
import select
import socket
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest

from lab.router import socket_in, wait_until
from linux.nft.wire import NftSession
from tests.namespaces import within
from tests.weave_py.policy.cases import Cluster
from tests.weave_py.policy.cluster_policies import cluster_policy, ingress, namespace
from tests.weave_py.policy.daemons import daemons, nft
from tests.weave_py.policy.models import apply_object, delete_object
from tests.weave_py.policy.nodes_kernel import Node
from tests.weave_py.policy.site import Site, sctp_init
from tests.weave_py.policy.test_ended_connections import passes, scene
from tests.weave_py.policy.test_running_connections import BRIDGE, CART, FRONT, MASQUERADING, NAT, SERVICE, Rules, Scene
from tests.weave_py.shared.kube_api.api_server import ApiServer
from tests.weave_py.shared.kube_api.resources import CLUSTER_POLICIES
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.compiler.nft_rules import translate_change
from weave_py.policy.compiler.plan import Hook
from weave_py.policy.kernel import flows
from weave_py.policy.model.cluster import Model

__all__ = ["scene"]
Document = dict[str, Any]
Pair = tuple[socket.socket, socket.socket]
_TIMEOUT_S, _SILENCE_S, _FIRST_RETRANSMISSION_S = 30, 0.1, 1.3
_PODS = {4: (FRONT, CART), 6: ("fd00:32:1::1", "fd00:32:1::2")}
_PORTS = itertools.count(7000)
_EXPERIMENTAL_PROTOCOL = 253


def isolate(app: str, *rules: Document) -> Document:
    spec = {"podSelector": {"matchLabels": {"app": app}}, "policyTypes": ["Ingress"], "ingress": list(rules)}
    return {"metadata": {"namespace": "shop", "name": app}, "spec": spec}


_CLOSED = isolate("front"), isolate("cart")
_FROM_FRONT = {"from": [{"podSelector": {"matchLabels": {"app": "front"}}}]}


@contextlib.contextmanager
def enforce(place: Site, *policies: Document, hook: Hook = Hook.FORWARD) -> Iterator[contextlib.ExitStack]:
    model = Model()
    Cluster({"fixture": "base", "policies": policies}, model)
    dirty = model.take_dirty()
    with contextlib.ExitStack() as stack:
        for name in place.hosts:
            node = Node(place, name, model, Options(hook))
            stack.callback(node.close)
            node.start(dirty)
            node.check()
        yield stack


def open_pair(
    place: Site, stack: contextlib.ExitStack, version: int = 4, kind: socket.SocketKind = socket.SOCK_DGRAM
) -> Pair:
    """Return sockets of `front` and `cart` with the same port. Those for datagrams are connected."""
    family, port = socket.AF_INET if version == 4 else socket.AF_INET6, next(_PORTS)
    front, cart = (stack.enter_context(socket_in(place.pods[pod], kind, family)) for pod in _PODS[version])
    for sock, own, peer in zip((front, cart), _PODS[version], reversed(_PODS[version]), strict=True):
        sock.bind((own, port))
        if kind == socket.SOCK_DGRAM:
            sock.connect((peer, port))
    return front, cart


def is_silent(one: socket.socket, other: socket.socket, make_packet: Callable[[], bytes] = lambda: b"data") -> bool:
    for sender in (one, other) * 2:
        sender.send(make_packet())
        if select.select([one, other], [], [], _SILENCE_S)[0]:
            return False
    return True


def connect_simultaneously(*ends: tuple[socket.socket, tuple[str, int]]) -> bool:
    """Send a SYN from each socket to its address. Returns whether any connects before both have been repeated."""
    for sock, address in ends:
        sock.setblocking(False)
        sock.connect_ex(address)
        select.select([], [sock], [], _SILENCE_S)
    return bool(select.select([], [sock for sock, _ in ends], [], _FIRST_RETRANSMISSION_S)[1])


@pytest.mark.parametrize("hook", [Hook.FORWARD, Hook.POSTROUTING])
@pytest.mark.parametrize("version", [4, 6])
def test_pods_that_deny_each_other_exchange_no_datagram(place: Site, version: int, hook: Hook) -> None:
    with enforce(place, *_CLOSED, hook=hook) as stack:
        assert is_silent(*open_pair(place, stack, version))


@pytest.mark.parametrize("tier", ["Admin", "Baseline"])
def test_pods_that_a_cluster_policy_denies_exchange_no_datagram(place: Site, tier: str) -> None:
    with enforce(place, cluster_policy("closed", ingress("Deny", namespace("shop")), tier=tier)) as stack:
        assert is_silent(*open_pair(place, stack))


@pytest.mark.parametrize("protocol", [socket.IPPROTO_SCTP, _EXPERIMENTAL_PROTOCOL])
def test_pods_that_deny_each_other_exchange_no_other_protocol(place: Site, protocol: int) -> None:
    create = partial(socket.socket, socket.AF_INET, socket.SOCK_RAW, protocol)
    with enforce(place, *_CLOSED) as stack:
        front, cart = (stack.enter_context(within(place.pods[pod], create)) for pod in (FRONT, CART))
        front.connect((CART, 0))
        cart.connect((FRONT, 0))
        assert is_silent(front, cart, partial(sctp_init, 2905, source=2905))


@pytest.mark.parametrize("version", [4, 6])
def test_replies_of_the_allowed_direction_pass_although_the_denied_end_sent_first(place: Site, version: int) -> None:
    with enforce(place, isolate("front"), isolate("cart", _FROM_FRONT)) as stack:
        front, cart = open_pair(place, stack, version)
        assert not passes(cart, front, _SILENCE_S)
        assert passes(front, cart, _TIMEOUT_S) and passes(cart, front, _TIMEOUT_S)


def test_allowed_datagrams_pass_between_the_transactions_of_a_change(place: Site) -> None:
    model = Model()
    Cluster({"fixture": "base", "policies": [isolate("cart", _FROM_FRONT)]}, model)
    with contextlib.ExitStack() as stack:
        node = stack.enter_context(contextlib.closing(Node(place, "n1", model)))
        node.start(model.take_dirty())
        channel = stack.enter_context(place.on_host("n1", NftSession))
        for edit in (
            partial(apply_object, model, "NetworkPolicy", isolate("front")),
            partial(delete_object, model, "NetworkPolicy", "front", "shop"),
        ):
            edit()
            for step in translate_change(node.planner.update(model.take_dirty()), node.plan):
                channel.commit(step.messages)
                assert passes(*open_pair(place, stack), _TIMEOUT_S)


@pytest.mark.parametrize("is_allowed", [False, True], ids=["denied", "one way allowed"])
def test_simultaneous_open_needs_an_allowed_direction(place: Site, is_allowed: bool) -> None:
    with enforce(place, isolate("front"), isolate("cart", *[_FROM_FRONT] * is_allowed)) as stack:
        front, cart = open_pair(place, stack, kind=socket.SOCK_STREAM)
        for sock, peer in ((cart, front), (front, cart)):
            assert not select.select([], [cart] * (sock is front), [], _SILENCE_S)[1]
            sock.setblocking(False)
            sock.connect_ex(peer.getsockname())
        if is_allowed:
            wait_until("both ends are open", lambda: len(select.select([], [front, cart], [], 0)[1]) == 2, _TIMEOUT_S)
            assert passes(front, cart, _TIMEOUT_S) and passes(cart, front, _TIMEOUT_S)
        else:
            assert not select.select([], [front, cart], [], 3 * _SILENCE_S)[1]


def test_simultaneous_open_through_a_masquerading_service_needs_an_allowed_direction(place: Site) -> None:
    with enforce(place, *_CLOSED) as stack:
        nft(place, NAT)
        stack.callback(nft, place, "delete table ip proxy")
        front, cart = open_pair(place, stack, kind=socket.SOCK_STREAM)
        port = front.getsockname()[1]
        assert not connect_simultaneously((front, (MASQUERADING, port)), (cart, (BRIDGE, port)))


@pytest.mark.release
def test_senders_node_names_the_denying_tier_and_no_unanswered_flow_as_established(
    place: Site, api: tuple[ApiServer, str]
) -> None:
    objects, denying = api[0].objects, cluster_policy("closed", ingress("Deny", namespace("shop")))
    objects.install(CLUSTER_POLICIES)
    objects.put(CLUSTER_POLICIES.plural, denying)
    objects.put("networkpolicies", isolate("cart", _FROM_FRONT))
    with daemons(place, api[1], nodes=["n1"]) as (daemon,), contextlib.ExitStack() as stack:
        open_pair(place, stack)[0].send(b"data")
        wait_until("the drop is logged", lambda: daemon.ask({"ask": "drops"})["answer"], _TIMEOUT_S)
        assert [drop["policies"] for drop in daemon.ask({"ask": "drops"})["answer"]] == [["Admin/closed"]]
        # As if the other node dropped the SYN.
        nft(place, "table inet other { chain shut { type filter hook forward priority 0; policy drop; }; }", "n2")
        stack.callback(nft, place, "delete table inet other", "n2")
        place.on_host("n1", lambda: flows.delete_entries(flows.list_tracked_flows([socket.inet_aton(FRONT)])))
        assert not connect_simultaneously((open_pair(place, stack, kind=socket.SOCK_STREAM)[0], (CART, 80)))
        explained = daemon.ask({"ask": "explain", "source": FRONT, "destination": CART, "port": "80"})["answer"]
        assert explained[0]["flows"] == [f"{FRONT} -> {CART}, protocol 6, port 80, has had no reply"]


@pytest.mark.parametrize(("service", "seen"), [(SERVICE, FRONT), (MASQUERADING, BRIDGE)], ids=["DNAT", "masqueraded"])
@pytest.mark.parametrize("allowed", [FRONT, BRIDGE])
def test_datagram_to_a_service_is_judged_as_it_will_arrive(place: Site, service: str, seen: str, allowed: str) -> None:
    with enforce(place, isolate("front"), isolate("cart", {"from": [{"ipBlock": {"cidr": f"{allowed}/32"}}]})) as stack:
        nft(place, NAT)
        stack.callback(nft, place, "delete table ip proxy")
        front, cart = open_pair(place, stack)
        port = front.getsockname()[1]
        front.connect((service, port))
        cart.connect((seen, port))
        if seen == allowed:
            assert passes(front, cart, _TIMEOUT_S) and passes(cart, front, _TIMEOUT_S)
        else:
            assert not passes(front, cart, _SILENCE_S) and not passes(cart, front, _SILENCE_S)


@pytest.mark.release
def test_exchange_that_both_nodes_track_as_outbound_ends_with_its_permission(scene: Scene) -> None:
    everything: list[Document] = [{"to": [{"podSelector": {}}], "ports": []}]
    scene.change(Rules(egress=everything))
    front, cart = open_pair(scene.place, scene.clients)
    port = front.getsockname()[1]

    def forget_exchange() -> None:
        tracked = flows.list_tracked_flows([socket.inet_aton(FRONT)])
        flows.delete_entries(one for one in tracked if one.flow.port == port)

    # The entries are then those of two datagrams that have crossed.
    assert passes(front, cart, _TIMEOUT_S)
    scene.place.on_host("n2", forget_exchange)
    assert passes(cart, front, _TIMEOUT_S)
    for restart in (None, *scene.daemons):
        scene.change(Rules([], everything), restart)
        assert is_silent(front, cart)
    scene.change(Rules([_FROM_FRONT], everything))
    assert passes(front, cart, _TIMEOUT_S) and passes(cart, front, _TIMEOUT_S)
    scene.change(Rules([], everything))
    assert is_silent(front, cart) and is_silent(*open_pair(scene.place, scene.clients))
    assert 'policies="remote-ingress"' in scene.daemons[0].fetch("/metrics")[1]
