"""The table of cases for cluster policies in the kernel: real packets on two hosts, IPv4 and IPv6, with Services."""

import contextlib
import json
import re
from collections.abc import Iterator
from ipaddress import ip_address
from typing import Any

import pytest

from lab.net import run
from linux.nft.elements import Key, SetMember
from linux.nft.readback import list_elements
from linux.nft.ruleset import Transaction
from tests.weave_py.policy.cases import CLUSTER_CASES, OUTSIDE6, Cluster
from tests.weave_py.policy.cluster_policies import cluster_policy, ingress, namespace, tcp
from tests.weave_py.policy.models import apply_object
from tests.weave_py.policy.nodes_kernel import Node
from tests.weave_py.policy.site import Probe, Site, site
from weave_py.policy.compiler import port_index, tiers
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.compiler.plan import TABLE, Hook
from weave_py.policy.compiler.planner import Planner
from weave_py.policy.model.cluster import Model
from weave_py.policy.names.patterns import make_set_name

pytestmark = pytest.mark.release

Document = dict[str, Any]
_FIXTURE = CLUSTER_CASES[0]["fixture"]


def _name_service(backend: str) -> str:
    return backend.replace("10.32.", "10.96.").replace("fd00:32:", "fd00:96:")


@pytest.fixture(scope="module")
def place() -> Iterator[Site]:
    with build_site("weave") as made:
        yield made


@contextlib.contextmanager
def build_site(wiring: str) -> Iterator[Site]:
    """Each pod is also the only backend of a Service, to which kube-proxy's rules would translate."""
    nodes = {name: node["ips"] for name, node in _FIXTURE["nodes"].items()}
    named = {*re.findall(r'"ext:([^"]+)"', json.dumps(CLUSTER_CASES)), OUTSIDE6.removeprefix("ext:")}
    with site(nodes, sorted(named - {address for own in nodes.values() for address in own}), wiring) as made:
        made.make_bridges()
        translate, masquerade = [], []
        for pod in _FIXTURE["pods"]:
            made.add_pod(pod["node"], pod["ips"])
            port = made.ports[pod["ips"][0]]
            if wiring != "ptp":
                run("ip", "-n", made.hosts[pod["node"]], "link", "set", port, "type", "bridge_slave", "hairpin", "on")
            for family, address in zip(("ip", "ip6"), pod["ips"], strict=True):
                translate.append(f"{family} daddr {_name_service(address)} dnat {family} to {address};")
                masquerade.append(f"{family} saddr {address} {family} daddr {address} masquerade;")
        rules = f"""table inet proxy {{
            chain services {{ type nat hook prerouting priority -100; {" ".join(translate)} }}
            chain hairpin {{ type nat hook postrouting priority 100; {" ".join(masquerade)} }}
        }}"""
        for host in made.hosts.values():
            run("ip", "netns", "exec", host, "nft", "-f", "-", stdin=rules)
        yield made


def _list_runs() -> Iterator[Any]:
    for case in CLUSTER_CASES:
        yield pytest.param(case, Hook.FORWARD, id=case["name"])
        yield pytest.param(case, Hook.POSTROUTING, id=f"{case['name']}-postrouting")


@pytest.mark.parametrize(("case", "hook"), list(_list_runs()))
def test_cluster_policies_give_the_expected_verdicts(place: Site, case: Document, hook: Hook) -> None:
    cluster = Cluster(case, Model())
    with _start_nodes(place, cluster.model, hook) as nodes:
        for number, probes in enumerate(cluster.steps(case)):
            dirty = cluster.model.take_dirty()
            for node in nodes:
                node.follow(dirty)
                place.on_host(node.name, lambda node=node: _write_learned(node, cluster.model))  # type: ignore[misc]
                node.check()
            wanted = [probe["expect"] == "allow" for probe in probes]
            found = place.reached([_make_probe(place, cluster, probe) for probe in probes], wanted)
            wrong = [probe for probe, was, should in zip(probes, found, wanted, strict=True) if was != should]
            assert wrong == [], f"step {number}"


@pytest.mark.parametrize("case", [pytest.param(case, id=case["name"]) for case in CLUSTER_CASES[::6]])
def test_verdicts_are_the_same_when_every_tier_is_split(place: Site, case: Document, monkeypatch) -> None:
    monkeypatch.setattr(port_index, "_MAX_LEAF_RULES", 0)
    monkeypatch.setattr(port_index, "_MAX_GROWTH", 100)
    monkeypatch.setattr(tiers, "_MAX_INLINE_RULES", 1)
    monkeypatch.setattr(tiers, "_MAX_UNFOLDED_RULES", 0)
    test_cluster_policies_give_the_expected_verdicts(place, case, Hook.FORWARD)


def test_rules_for_one_port_are_skipped_by_subject_at_the_bottom_of_the_deepest_tree(place: Site) -> None:
    Cluster({"fixture": "base", "policies": []}, model := Model())
    peers = [namespace(name) for name in ("a", "b", "c")]
    for number in range(9):
        rules = [ingress("Deny", *peers, protocols=[tcp(port)]) for port in (1, max(2, 4**number - 1))] * 10
        apply_object(model, "ClusterNetworkPolicy", cluster_policy(f"p{number}", *rules))
    with contextlib.closing(Node(place, "n1", model)) as node:
        node.start(model.take_dirty())
        node.check()
        assert len(node.plan.chains["admin-ingress-tcp-1-1"].rules) == 2


def test_list_of_ports_matches_exactly_its_members_without_an_anonymous_set(place: Site) -> None:
    """The kernel's time to add anonymous sets grows with the square of their number."""
    span = {"tcp": {"destinationPort": {"range": {"start": 90, "end": 92}}}}
    protocols = [tcp(80), tcp(82), span, tcp(93), tcp(8080), {"udp": {"destinationPort": {"number": 81}}}]
    policy = cluster_policy("p", ingress("Deny", namespace("ops"), protocols=protocols))
    cluster = Cluster({"fixture": _FIXTURE, "policies": [policy]}, Model())
    ports = (79, 80, 81, 82, 83, 89, 90, 93, 94, 8079, 8080, 8081)
    wanted = [port not in (80, 82, 90, 93, 8080) for port in ports]
    ends = {"src": "ops/front", "dst": "shop/cart", "family": 4, "protocol": "TCP"}
    with _start_nodes(place, cluster.model, Hook.FORWARD) as nodes:
        assert place.reached([_make_probe(place, cluster, ends | {"port": port}) for port in ports], wanted) == wanted
        nodes[0].check()
        listed = run("ip", "netns", "exec", place.hosts["n1"], "nft", "list", "chain", "inet", TABLE, "admin-ingress")
        assert listed.count("{") == 2, "only those of the table and the chain"


def test_ports_of_a_network_policy_need_no_anonymous_set(place: Site) -> None:
    listed = [{"port": port} for port in range(80, 160, 2)] + [{"protocol": "UDP", "port": 81}]
    spec = {"podSelector": {}, "ingress": [{"ports": listed}]}
    policy = {"kind": "NetworkPolicy", "metadata": {"namespace": "shop", "name": "p"}, "spec": spec}
    cluster = Cluster({"fixture": _FIXTURE, "policies": [policy]}, Model())
    ports = (79, 80, 81, 142, 143, 144, 158, 159)
    wanted = [port % 2 == 0 for port in ports]
    ends = {"src": "ops/front", "dst": "shop/cart", "family": 4, "protocol": "TCP"}
    with _start_nodes(place, cluster.model, Hook.FORWARD) as nodes:
        assert place.reached([_make_probe(place, cluster, ends | {"port": port}) for port in ports], wanted) == wanted
        nodes[0].check()
        assert "dport {" not in run("ip", "netns", "exec", place.hosts["n1"], "nft", "list", "table", "inet", TABLE)


def test_policy_that_is_inserted_before_others_leaves_their_chains_unchanged() -> None:
    Cluster({"fixture": _FIXTURE, "policies": []}, model := Model())
    planner = Planner(model, "n1")

    def add_policy(priority: int) -> set[str]:
        rules = [ingress("Deny", namespace(f"n{priority}"), protocols=[tcp(443)]), ingress("Deny", namespace("ops"))]
        subject = namespace("shop") if priority % 2 else {"namespaces": {}}
        policy = cluster_policy(f"p{priority}", *rules * 3, priority=priority, subject=subject)
        apply_object(model, "ClusterNetworkPolicy", policy)
        change = planner.update(model.take_dirty())
        return change.rules.keys() - change.new_chains.keys()

    for priority in range(1, 30):
        add_policy(priority)
    indexes = {
        f"{tier}{ports}" for tier in ("admin-ingress", "hidden-admin") for ports in ("", "-tcp-0-65535", "-tcp-443-443")
    }
    assert add_policy(0) == {*indexes, "remote-admin"}
    # Each policy has only its two jumps in them.
    assert max(len(planner.plan.chains[name].rules) for name in indexes) <= 2 * 30 + 1


def test_learned_addresses_survive_the_replacement_of_the_table(place: Site) -> None:
    case = next(case for case in CLUSTER_CASES if case["name"] == "name-exact")
    cluster, learned = Cluster(case, Model()), ip_address("203.0.113.21").packed
    cluster.model.learned = {"api.example.com": frozenset((learned,))}
    name = make_set_name("api.example.com", 4)
    with _start_nodes(place, cluster.model, Hook.FORWARD) as (node, _):
        place.on_host("n1", lambda: _write_learned(node, cluster.model))
        node.rewrite()
        node.check()
        assert node.table.read_learned(node.plan) == cluster.model.learned
        assert [kept.comment for kept in place.on_host("n1", lambda: list_elements(TABLE, name))] == ["api.example.com"]


@contextlib.contextmanager
def _start_nodes(place: Site, model: Model, hook: Hook) -> Iterator[list[Node]]:
    with contextlib.ExitStack() as stack:
        nodes = [Node(place, name, model, Options(hook, bridge=place.bridge)) for name in place.hosts]
        dirty = model.take_dirty()
        for node in nodes:
            stack.callback(node.close)
            node.start(dirty)
        yield nodes


def _write_learned(node: Node, model: Model) -> None:
    """Add the model's learned addresses to the node's sets, as the learner would."""
    with Transaction(TABLE) as change:
        for pattern, addresses in model.learned.items():
            for address in addresses:
                if (name := make_set_name(pattern, len(address))) in node.plan.sets:
                    change.add_members(
                        name, Key.IPV4 if len(address) == 4 else Key.IPV6, [SetMember(address, comment=pattern)]
                    )


def _make_probe(place: Site, cluster: Cluster, probe: Document) -> Probe:
    connection = cluster.connection(probe)
    source, destination = str(ip_address(connection.source)), str(ip_address(connection.destination))
    destination = _name_service(destination) if "via" in probe else destination
    return Probe(place.namespace_of(source), source, destination, probe["protocol"], connection.port)
