"""A pod gets its copy of a multicast datagram only if the policies allow a unicast datagram from the sender to it."""

import contextlib
import select
import socket
import struct
from collections.abc import Iterator
from dataclasses import replace
from ipaddress import ip_address, ip_network
from itertools import permutations
from typing import Any

import pytest

from lab.net import inside, run
from lab.router import socket_in, wait_until
from tests.namespaces import within
from tests.weave_py.policy import daemons
from tests.weave_py.policy.cases import Cluster
from tests.weave_py.policy.cluster_policies import EVERYWHERE, cluster_policy, egress, namespace
from tests.weave_py.policy.frames import find_arrivals, make_datagram, make_label
from tests.weave_py.policy.nodes_kernel import Node
from tests.weave_py.policy.site import BRIDGE, Site
from tests.weave_py.policy.test_frames import DB, FAR, FRONT, NEAR, place  # noqa: F401
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.compiler.plan import Hook
from weave_py.policy.explain.explanation import explain_query
from weave_py.policy.explain.query import parse_queries
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.verdict import PolicyConnection, judge
from weave_py.router.bridge.ports.pod_port import PodPort

pytestmark = pytest.mark.release

Document = dict[str, Any]
Pod = tuple[str, str]

_PODS, _GROUPS, _PORT = (DB, FRONT, NEAR, FAR), ("224.2.2.3", "ff0e::2:3"), 5021
_PAIRS = set(permutations(_PODS, 2))
_SHOP_AND_BLOG = {
    "namespaceSelector": {
        "matchExpressions": [{"key": "kubernetes.io/metadata.name", "operator": "In", "values": ["shop", "blog"]}]
    }
}
_INTERNET = [
    {"ipBlock": {"cidr": "0.0.0.0/0", "except": ["10.0.0.0/8"]}},
    {"ipBlock": {"cidr": "::/0", "except": ["fc00::/7"]}},
]


def isolate(name: str, **rules: list[Document]) -> Document:
    spec = {"podSelector": {}, "policyTypes": [direction.title() for direction in rules], **rules}
    return {"metadata": {"namespace": name, "name": "p"}, "spec": spec}


def list_from(sender: Pod) -> set[tuple[Pod, Pod]]:
    return {pair for pair in _PAIRS if pair[0] == sender}


def to_shop_and_blog(port: int) -> list[Document]:
    return [{"to": [_SHOP_AND_BLOG], "ports": [{"protocol": "UDP", "port": port}]}]


_CLOSED_SHOP = isolate("shop", ingress=[{"from": [_SHOP_AND_BLOG]}], egress=[{"to": [_SHOP_AND_BLOG]}])
_OF_NEAR = {pair for pair in _PAIRS if NEAR in pair}
_ONLY_TO_SHOP = egress("Accept", namespace("shop")), egress("Deny", EVERYWHERE)
_BLOG = {"subject": namespace("blog")}
# The policies, and the senders and receivers that they separate. NEAR, in `ops`, shares n1 with the pods of `shop`.
_CASES: dict[str, tuple[list[Document], set[tuple[Pod, Pod]]]] = {
    "no policy": ([], set()),
    "closed shop, denied guest": ([_CLOSED_SHOP, isolate("ops", ingress=[], egress=[])], _OF_NEAR),
    "closed shop, open guest": ([_CLOSED_SHOP], _OF_NEAR - {(NEAR, FAR), (FAR, NEAR)}),
    "remote sender": ([isolate("blog", egress=to_shop_and_blog(_PORT))], {(FAR, NEAR)}),
    "equal rules": ([isolate(name, egress=to_shop_and_blog(_PORT)) for name in ("blog", "ops")], {(FAR, NEAR)}),
    "another port": ([isolate("blog", egress=to_shop_and_blog(53))], list_from(FAR)),
    "the Internet": ([isolate("ops", egress=[{"to": _INTERNET}])], list_from(NEAR)),
    "Admin Deny": ([cluster_policy("p", egress("Deny", namespace("ops")), **_BLOG)], {(FAR, NEAR)}),
    "Baseline Deny": ([cluster_policy("p", *_ONLY_TO_SHOP, tier="Baseline", **_BLOG)], {(FAR, NEAR)}),
}


def make_model(site: Site, node: str, documents: list[Document]) -> Model:
    model = Model()
    objects = Cluster({"fixture": "base", "policies": []}, model)
    model.set_pod_networks((ip_network("10.32.0.0/16"),))
    local = (pod for pod in _PODS if site.placement[pod[0]] == node)
    model.ports = {site.ports[pod[0]]: tuple(ip_address(one).packed for one in pod) for pod in local}
    for document in documents:
        objects.apply(document.get("kind", "NetworkPolicy"), document)
    return model


@contextlib.contextmanager
def enforce(site: Site, documents: list[Document], hook: Hook = Hook.FORWARD) -> Iterator[Model]:
    with contextlib.ExitStack() as stack:
        for name in site.hosts:
            model = make_model(site, name, documents)
            node = stack.enter_context(contextlib.closing(Node(site, name, model, Options(hook))))
            node.start(model.take_dirty())
            node.check()
        yield model


def join_group(name: str, group: str, device: str = "eth0") -> socket.socket:
    packed, index = ip_address(group).packed, within(name, lambda: socket.if_nametoindex(device))
    sock = socket_in(name, socket.SOCK_DGRAM, socket.AF_INET6 if ":" in group else socket.AF_INET)
    sock.bind((group, _PORT))
    if ":" in group:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, struct.pack("16sI", packed, index))
    else:
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, struct.pack("4s4xI", packed, index))
    return sock


def is_received(site: Site, sender: Pod, receiver: Pod, sock: socket.socket, family: int) -> bool:
    """Flood a datagram to the group. The socket belongs to the receiver, or to its node."""
    label, mac = str((sender, receiver)), bytes.fromhex(("01005e020203", "333300020003")[family])
    frames = {label: make_datagram(sender[family], _GROUPS[family], make_label(label), _PORT)}
    find_arrivals(site, sender[0], receiver[0], frames, mac)
    received = []
    while select.select([sock], [], [], 0)[0]:
        received.append(sock.recv(200))
    return make_label(label) in received


def list_separated(site: Site, family: int) -> set[tuple[Pod, Pod]]:
    with contextlib.ExitStack() as stack:
        socks = {pod: stack.enter_context(join_group(site.pods[pod[0]], _GROUPS[family])) for pod in _PODS}
        return {pair for pair in _PAIRS if not is_received(site, *pair, socks[pair[1]], family)}


@pytest.mark.parametrize("hook", [Hook.FORWARD, Hook.POSTROUTING])
@pytest.mark.parametrize("case", _CASES)
def test_copy_arrives_exactly_where_a_unicast_datagram_may(place: Site, case: str, hook: Hook) -> None:  # noqa: F811
    documents, separated = _CASES[case]
    with enforce(place, documents, hook) as model:
        for family, group in enumerate(_GROUPS):
            assert list_separated(place, family) == separated
            for pair in _PAIRS:
                unicast = PolicyConnection(*(ip_address(pod[family]).packed for pod in pair), socket.IPPROTO_UDP, _PORT)
                copy = replace(unicast, group=ip_address(group).packed)
                assert judge(model, unicast).allowed == judge(model, copy).allowed == (pair not in separated)


def test_block_that_names_the_group_matches_all_its_copies(place: Site) -> None:  # noqa: F811
    allow = isolate("blog", egress=[{"to": [{"ipBlock": {"cidr": group}} for group in ("224.2.0.0/16", "ff0e::/16")]}])
    deny = cluster_policy("p", egress("Deny", {"networks": ["224.0.0.0/4", "ff00::/8"]}), **_BLOG)
    deny_pods = cluster_policy("p", egress("Deny", namespace("ops")), **_BLOG)
    for documents, separated in (([allow], set()), ([deny], list_from(FAR)), ([allow, deny_pods], {(FAR, NEAR)})):
        with enforce(place, documents):
            assert list_separated(place, 0) == list_separated(place, 1) == separated


def test_rule_for_the_internet_lets_no_broadcast_reach_a_pod(place: Site) -> None:  # noqa: F811
    groups = ("255.255.255.255", "224.0.0.1")
    frames = {group: make_datagram(FAR[0], group, make_label(group), _PORT) for group in groups}
    named = [{"ipBlock": {"cidr": f"{group}/32"}} for group in groups]
    for peers, arrivals in ((_INTERNET, set()), (named, set(groups))):
        with enforce(place, [isolate("blog", egress=[{"to": peers}])]):
            assert find_arrivals(place, FAR[0], NEAR[0], frames, b"\xff" * 6) == arrivals


@pytest.mark.parametrize("family", [0, 1], ids=["IPv4", "IPv6"])
def test_node_gets_the_multicast_of_isolated_pods_only_if_they_are_its_own(place: Site, family: int) -> None:  # noqa: F811
    with join_group(place.hosts["n1"], _GROUPS[family], BRIDGE) as sock:
        assert is_received(place, FAR, FRONT, sock, family)
        with enforce(place, [_CLOSED_SHOP, isolate("blog", egress=to_shop_and_blog(_PORT))]):
            assert is_received(place, DB, FRONT, sock, family)
            assert not is_received(place, FAR, FRONT, sock, family)


def test_saved_ruleset_judges_copies_alike(place: Site) -> None:  # noqa: F811
    documents, separated = _CASES["remote sender"]
    with enforce(place, documents):
        for family in ("bridge", "inet"):
            saved = run(*inside(place.hosts["n1"], "nft", "list", "table", family, "weave_npc"))
            run(*inside(place.hosts["n1"], "nft", "-f", "-"), stdin=f"delete table {family} weave_npc\n{saved}")
        assert list_separated(place, 0) == separated


@pytest.mark.parametrize("case", _CASES)
def test_explain_names_the_pods_that_get_a_copy(place: Site, case: str) -> None:  # noqa: F811
    documents, separated = _CASES[case]
    model = make_model(place, "n1", documents)
    for key in model.pods.keys() - {pod.key for one in _PODS if (pod := model.owner(ip_address(one[0]).packed))}:
        model.delete_pod(key)
    for sender in _PODS:
        (query,) = parse_queries(model, sender[0], _GROUPS[0], f"{_PORT}/udp")
        explanation = explain_query(model, query)
        assert explanation.allowed == bool(list_from(sender) - separated)
        named = "".join(explanation.query.notes).rpartition(": ")[2].split(", ")
        for pair in list_from(sender):
            assert (str(model.owner(ip_address(pair[1][0]).packed)) in named) == (pair not in separated)


def test_daemons_without_options_keep_multicast_within_the_policies(place: Site) -> None:  # noqa: F811
    documents, separated = _CASES["closed shop, open guest"]
    for address, _ in _PODS:
        port, host = place.ports[address], place.hosts[place.placement[address]]
        run("ip", "-n", host, "link", "set", port, "alias", PodPort("weave", port, "eth0", f"{address}/16").alias())
    with daemons.cluster(place) as (server, url), daemons.daemons(place, url):
        assert list_separated(place, 0) == set()
        server.objects.put("networkpolicies", documents[0])
        wait_until("the policy applies", lambda: list_separated(place, 0) == separated, 60)
