"""An ingress Deny rule applies to the clients of a node port, which the backend sees as a node."""

import contextlib
import socket
from collections.abc import Iterator
from typing import Any

import pytest

from lab.net import inside, run
from lab.router import socket_in, wait_until
from tests.weave_py.policy import daemons
from tests.weave_py.policy.cases import Cluster
from tests.weave_py.policy.cluster_policies import cluster_policy, ingress, namespace, tcp
from tests.weave_py.policy.nodes_kernel import Node
from tests.weave_py.policy.populated import populated
from tests.weave_py.policy.site import Probe, Site
from tests.weave_py.shared.kube_api.resources import CLUSTER_POLICIES
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.compiler.plan import Hook
from weave_py.policy.explain.explanation import explain_query
from weave_py.policy.explain.query import parse_queries
from weave_py.policy.model.cluster import Model

pytestmark = pytest.mark.release

Document = dict[str, Any]

# shop/db, shop/front and ops/front run on n1, and blog/front on n2.
_PODS = {"db": "1::3", "front": "1::1", "ops": "3::1", "blog": "2::1"}
_ADDRESSES = {name: (f"10.32.{end.replace('::', '.')}", f"fd00:32:{end}") for name, end in _PODS.items()} | {
    "n1": ("192.0.2.11", "2001:db8:f::11"),
    "n2": ("192.0.2.12", "2001:db8:f::12"),
    "bridge of n1": ("10.32.0.1", "fd00:32::1"),
    "bridge of n2": ("10.32.0.2", "fd00:32::2"),
    "outside": ("203.0.113.9", "2001:db8::9"),
}
_PORT, _NODE_PORT, _HOST_PORT = 5432, 30080, 8080
# kube-proxy masquerades a node port's clients, and the router those of a pod that leave the pods' network.
_NAT = """
table {ip} proxy {{
    chain services {{ fib daddr type local tcp dport {{ {ports} }} dnat to {backend}:5432; }}
    chain prerouting {{ type nat hook prerouting priority -100; jump services; }}
    chain output {{ type nat hook output priority -100; jump services; }}
    chain postrouting {{
        type nat hook postrouting priority 100
        meta l4proto tcp ct original proto-dst 30080 ct status dnat snat to {bridge}
        {ip} saddr {pods} {ip} daddr != {pods} snat to {node}
    }}
}}
"""
_DENY = cluster_policy("p", ingress("Deny", namespace("ops"), namespace("blog")))


@pytest.fixture(scope="module")
def place() -> Iterator[Site]:
    with populated() as made:
        for name, host in made.hosts.items():
            for family, (ip, pods) in enumerate((("ip", "10.32.0.0/16"), ("ip6", "fd00:32::/32"))):
                backend, bridge, node = (_ADDRESSES[one][family] for one in ("db", f"bridge of {name}", name))
                rules = _NAT.format(
                    ip=ip,
                    ports=f"{_NODE_PORT}, {_HOST_PORT}" if name == "n1" else _NODE_PORT,
                    backend=f"[{backend}]" if family else backend,
                    bridge=bridge,
                    node=node,
                    pods=pods,
                )
                run(*inside(host, "nft", "-f", "-"), stdin=rules)
        yield made


@contextlib.contextmanager
def enforce(place: Site, *documents: Document, hook: Hook = Hook.FORWARD) -> Iterator[Model]:
    with contextlib.ExitStack() as stack:
        for name in place.hosts:
            model = Model()
            objects = Cluster({"fixture": "base", "policies": []}, model)
            node = stack.enter_context(contextlib.closing(Node(place, name, model, Options(hook))))
            node.start(model.take_dirty())
            for document in documents:
                objects.apply(document.get("kind", "NetworkPolicy"), document)
                node.follow(model.take_dirty())
            node.check()
        yield model


def check_paths(place: Site, paths: dict[tuple[str, str, int], bool]) -> None:
    for family in (0, 1):
        ends = [(_ADDRESSES[client][family], _ADDRESSES[server][family], port) for client, server, port in paths]
        probes = [Probe(place.namespace_of(source), source, target, "TCP", port) for source, target, port in ends]
        assert dict(zip(paths, place.reached(probes, list(paths.values())), strict=True)) == paths, family


@pytest.mark.parametrize("hook", [Hook.FORWARD, Hook.POSTROUTING])
def test_deny_rule_stops_its_peers_at_every_node_port_and_spares_other_clients(place: Site, hook: Hook) -> None:
    nodes = ("n1", "n2", "bridge of n1", "bridge of n2")
    denied = [(client, node, _NODE_PORT) for client in ("ops", "blog") for node in nodes] + [("blog", "n1", _HOST_PORT)]
    allowed = [("outside", node, _NODE_PORT) for node in ("n1", "n2")] + [("outside", "n1", _HOST_PORT)]
    allowed += [("front", "n1", _NODE_PORT), ("front", "bridge of n2", _NODE_PORT), ("front", "db", _PORT)]
    allowed += [("n2", "n2", _NODE_PORT), ("n1", "n1", _NODE_PORT), ("bridge of n2", "db", _PORT)]
    check_paths(place, dict.fromkeys(denied + allowed, True))
    with enforce(place, _DENY, hook=hook):
        check_paths(place, dict.fromkeys(denied, False) | dict.fromkeys(allowed, True))


def test_hidden_client_meets_the_ports_tiers_and_order_of_the_rules(place: Site) -> None:
    everybody: Document = {"namespaces": {}}
    own_node, other_node = ("blog", "n2", _NODE_PORT), ("blog", "n1", _NODE_PORT)
    baseline = cluster_policy("p", ingress("Deny", everybody), tier="Baseline")
    isolation = {"metadata": {"namespace": "shop", "name": "p"}, "spec": {"podSelector": {}, "ingress": [{}]}}
    for documents, results in (
        ([cluster_policy("p", ingress("Deny", everybody, protocols=[tcp(_PORT + 1)]))], (True, True)),
        ([cluster_policy("p", ingress("Accept", namespace("blog")), ingress("Deny", everybody))], (True, False)),
        ([cluster_policy("p", ingress("Pass", everybody), ingress("Deny", everybody))], (True, True)),
        ([baseline], (False, False)),
        ([baseline, isolation], (True, True)),
        ([_DENY, isolation], (False, False)),
    ):
        with enforce(place, *documents):
            check_paths(place, dict(zip((own_node, other_node), results, strict=True)))


def test_many_policies_judge_hidden_clients_alike(place: Site) -> None:
    """Long lists of rules are folded into a chain for each policy."""
    unrelated = [ingress("Deny", namespace(f"n{number}"), protocols=[tcp(_PORT + 1)]) for number in range(3)]
    rules = *unrelated, *(ingress("Accept", namespace(f"n{number}")) for number in range(6))
    subjects = namespace("shop"), {"namespaces": {}}
    policies = [cluster_policy(f"p{rank}", *rules, priority=rank, subject=subjects[rank % 2]) for rank in range(12)]
    last = cluster_policy(
        "z", *rules, ingress("Pass", namespace("blog")), ingress("Deny", {"namespaces": {}}), priority=99
    )
    with enforce(place, *policies, last):
        assert "hidden-admin-run-" in run(*inside(place.hosts["n2"], "nft", "list", "table", "inet", "weave_npc"))
        paths = {("blog", "n2"): True, ("blog", "n1"): False, ("ops", "bridge of n2"): False, ("outside", "n2"): True}
        check_paths(place, {(*ends, _NODE_PORT): result for ends, result in paths.items()})


def test_saved_ruleset_judges_hidden_clients_alike(place: Site) -> None:
    with enforce(place, _DENY):
        for host in place.hosts.values():
            saved = run(*inside(host, "nft", "list", "table", "inet", "weave_npc"))
            run(*inside(host, "nft", "-f", "-"), stdin=f"delete table inet weave_npc\n{saved}")
        check_paths(place, {("blog", "n2", _NODE_PORT): False, ("outside", "n2", _NODE_PORT): True})


def test_explain_notes_that_a_node_is_denied_at_another_nodes_port(place: Site) -> None:
    with enforce(place, _DENY) as model:
        explanation = explain_query(model, parse_queries(model, "node:n2", "shop/db", str(_PORT))[0])
    assert explanation.allowed and "through another node's port it is denied" in explanation.query.notes[-1]


@pytest.mark.parametrize("node", ["n1", "n2"])
def test_new_deny_rule_ends_a_connection_through_a_node_port(place: Site, node: str) -> None:
    def is_delivered(pair: tuple[socket.socket, socket.socket]) -> bool:
        pair[0].send(b"x")
        with contextlib.suppress(TimeoutError):
            return bool(pair[1].recv(100))
        return False

    with contextlib.ExitStack() as stack:
        server, url = stack.enter_context(daemons.cluster(place))
        server.objects.install(CLUSTER_POLICIES)
        stack.enter_context(daemons.daemons(place, url))
        listener = stack.enter_context(socket_in(place.pods[_ADDRESSES["db"][0]], socket.SOCK_STREAM))
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(("", _PORT))
        listener.listen()
        pairs = {}
        for name in ("blog", "outside"):
            client = stack.enter_context(socket_in(place.namespace_of(_ADDRESSES[name][0]), socket.SOCK_STREAM))
            client.bind((_ADDRESSES[name][0], 0))
            client.connect((_ADDRESSES[node][0], _NODE_PORT))
            pairs[name] = client, stack.enter_context(listener.accept()[0])
            pairs[name][1].settimeout(1)
            wait_until("the connection works", lambda: is_delivered(pairs[name]), 30)  # noqa: B023
        server.objects.put(CLUSTER_POLICIES.plural, _DENY)
        wait_until("the pod's connection is ended", lambda: not any(is_delivered(pairs["blog"]) for _ in range(3)), 60)
        wait_until("the other one continues", lambda: is_delivered(pairs["outside"]), 30)
