"""A change of the cluster changes only the affected objects of the table; pods are isolated before they run."""

from ipaddress import ip_address
from typing import Any

import pytest

from tests.weave_py.policy.cases import Cluster
from tests.weave_py.policy.cluster_policies import cluster_policy, ingress, namespace
from tests.weave_py.policy.models import apply_object, delete_object
from tests.weave_py.policy.nodes import Nodes
from weave_py.policy.compiler import naming
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.compiler.plan import Change, Field, Hook, InSet
from weave_py.policy.compiler.policy_rules import compile_rules
from weave_py.policy.kinds import NETWORK_POLICY, POD
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.policy import parse
from weave_py.policy.model.traffic import Direction, Protocol
from weave_py.policy.model.verdict import ICMP6, PolicyConnection, judge

Document = dict[str, Any]


def policy(name: str, *peers: Document, target: Document | None = None, ports: Any = ()) -> Document:
    rule = {"from": list(peers), "ports": list(ports)}
    spec = {"podSelector": target or {"matchLabels": {"app": "db"}}, "ingress": [rule] if peers else []}
    return {"metadata": {"namespace": "shop", "name": name}, "spec": spec}


def app(name: str) -> Document:
    return {"podSelector": {"matchLabels": {"app": name}}}


class Shop:
    """The table's base cluster with some policies, as node n1 has it."""

    def __init__(self, *policies: Document, options: Options | None = None) -> None:
        self.model = Model()
        self.cluster = Cluster({"fixture": "base", "policies": policies}, self.model)
        self.nodes = Nodes(self.model, "n1", options=options)
        self.start = self.change()

    def change(self) -> Change:
        return self.nodes.update()["n1"]

    def pod(self, name: str, *addresses: str, app: str = "db", node: str = "n1") -> Change:
        pod = {"namespace": "shop", "name": name, "labels": {"app": app}, "ips": addresses, "node": node}
        self.cluster.apply("Pod", {**pod, "hostNetwork": False, "phase": "Running", "ports": []})
        return self.change()

    def passes(self, source: str, destination: str, port: int = 80) -> bool:
        sender, receiver = (ip_address(each).packed for each in (source, destination))
        return self.nodes.passes(PolicyConnection(sender, receiver, Protocol.TCP, port))


def test_a_pod_that_joins_a_class_costs_one_map_element_a_family() -> None:
    shop = Shop(policy("p", app("front")), policy("q", app("cart")))
    change = shop.pod("db-2", "10.32.1.9", "fd00:32:1::9")
    assert {name: len(led) for name, led in change.mapped.items()} == {"in4": 1, "in6": 1}
    assert {name: len(added) for name, added in change.added.items()} == {"self4": 1, "self6": 1}
    assert change.size() == 4


def test_remote_peer_costs_one_element_and_an_unselected_pod_nothing() -> None:
    shop = Shop(policy("p", app("front")))
    change = shop.pod("front-2", "10.32.1.9", app="front", node="n2")
    assert [len(added) for added in change.added.values()] == [1] and change.size() == 1
    assert not shop.pod("other", "10.32.1.10", app="other", node="n2")


def test_remote_pod_that_allows_no_local_pod_a_datagram_costs_one_element_and_no_chain() -> None:
    shop = Shop(policy("p", app("front")), policy("q", app("front"), target={"matchLabels": {"app": "cart"}}))
    assert not any(name.startswith(("remote-bucket", "rp-")) for name in shop.nodes.kernels["n1"].chains)
    change = shop.pod("cart-2", "10.32.1.9", app="cart", node="n2")
    assert change.added.keys() == {"remote4"} and change.size() == 1


@pytest.mark.parametrize("kind", ["NetworkPolicy", "ClusterNetworkPolicy"])
def test_change_of_a_common_policy_costs_the_same_with_more_classes_of_remote_pods(kind: str) -> None:
    def make_common(port: int) -> Document:
        if kind == "NetworkPolicy":
            ports = [{"protocol": "UDP", "port": port}]
            return policy("all", app("db"), target={"matchExpressions": []}, ports=ports)
        protocols = [{"udp": {"destinationPort": {"number": port}}}]
        return cluster_policy("all", ingress("Deny", namespace("shop"), protocols=protocols))

    def measure_change(classes: int) -> int:
        own = (policy(f"p{number}", target={"matchLabels": {"app": f"a{number}"}}) for number in range(classes))
        shop = Shop(make_common(53), *own)
        for number in range(classes):
            shop.pod(f"a{number}", f"10.32.9.{number}", app=f"a{number}", node="n2")
        apply_object(shop.model, kind, make_common(54))
        return shop.change().size()

    assert measure_change(2) == measure_change(20) > 0


def test_remote_pod_that_becomes_the_subject_of_a_deny_rule_is_reviewed() -> None:
    subject = {"pods": {"podSelector": {"matchLabels": {"app": "suspect"}}}}
    quarantine = cluster_policy("quarantine", ingress("Deny", namespace("shop")), subject=subject)
    shop = Shop(policy("p", app("db"), target={"matchExpressions": []}), quarantine)
    shop.pod("job", "10.32.1.9", app="job", node="n2")
    assert ip_address("10.32.1.9").packed in shop.pod("job", "10.32.1.9", app="suspect", node="n2").review


def test_a_policy_whose_rules_change_changes_its_chain_alone() -> None:
    shop = Shop(policy("p", app("front")), policy("q", app("front"), ports=[{"port": 80}]))
    apply_object(shop.model, "NetworkPolicy", policy("q", app("front"), ports=[{"port": 81}]))
    change = shop.change()
    # A rule for each family.
    assert len(change.rules) == 1 and change.size() == 2
    assert change.review == {ip_address(each).packed for each in ("10.32.1.3", "fd00:32:1::3")}


def test_policy_that_selects_no_local_pod_adds_nothing_to_the_plan() -> None:
    away = policy("p", app("front"), target={"matchLabels": {"app": "cart"}})
    shop = Shop(away)
    assert shop.nodes.kernels["n1"] == Shop().nodes.kernels["n1"]
    shop.pod("cart-2", "10.32.1.9", app="cart")
    assert len(shop.nodes.kernels["n1"].chains) == 9
    shop.cluster.delete("Pod", "shop", "cart-2")
    shop.change()
    # The sets of remote pods stay for the next local one, until no remote pod is isolated.
    assert not shop.nodes.kernels["n1"].maps["in4"].chains and "remote4" in shop.nodes.kernels["n1"].sets
    shop.cluster.delete("NetworkPolicy", "shop", "p")
    shop.change()
    assert shop.nodes.kernels["n1"] == Shop().nodes.kernels["n1"]


def test_one_selector_is_one_set_however_it_is_written() -> None:
    every = {"namespaceSelector": {"matchLabels": {"team": "retail"}}}
    shop = Shop(policy("p", every, {**every, "podSelector": {}}), policy("q", every))
    assert sum(name.startswith("p4-") for name in shop.nodes.kernels["n1"].sets) == 1
    assert shop.passes("10.32.1.1", "10.32.1.3") and not shop.passes("10.32.2.1", "10.32.1.3")


def test_a_pod_is_isolated_when_it_is_admitted_before_its_status_has_an_address() -> None:
    shop = Shop(policy("p", app("front")))
    shop.pod("db-2")
    assert shop.passes("10.32.2.1", "10.32.1.9")
    shop.model.admit("shop", "db-2", "", [ip_address("10.32.1.9").packed])
    change = shop.change()
    assert change.review == {ip_address("10.32.1.9").packed}
    assert shop.passes("10.32.1.1", "10.32.1.9") and not shop.passes("10.32.2.1", "10.32.1.9")
    # The status later reports the same address, which changes nothing.
    assert not shop.pod("db-2", "10.32.1.9")
    shop.model.admit("shop", "db-2", "", [])
    shop.change()
    assert shop.passes("10.32.2.1", "10.32.1.9")


def test_invalid_policy_isolates_its_pods_and_leaves_other_policies_working() -> None:
    bad = policy("bad", {"ipBlock": {"cidr": "nonsense"}}, target={"matchLabels": {"app": "front"}})
    shop = Shop(bad, policy("p", app("front")))
    assert not shop.passes("10.32.1.3", "10.32.1.1")
    assert shop.passes("10.32.1.1", "10.32.1.3") and not shop.passes("10.32.2.1", "10.32.1.3")
    assert shop.model.policies["shop", "bad"].error.endswith("'nonsense' is not a valid CIDR")


def test_changes_that_cancel_out_leave_the_plan_unchanged() -> None:
    shop = Shop(policy("p", app("front")))
    delete_object(shop.model, "NetworkPolicy", "p", "shop")
    apply_object(shop.model, "NetworkPolicy", policy("p", app("front")))
    change = shop.change()
    assert not change
    delete_object(shop.model, "Pod", "db", "shop")
    assert shop.change().unmapped.keys() == {"in4", "in6"}


def test_hash_collision_gives_distinct_names(monkeypatch: pytest.MonkeyPatch) -> None:
    """A policy author gains nothing from finding two selectors with the same hash."""

    class Same:
        def __init__(self, text: bytes, digest_size: int) -> None:
            """The worst hash."""

        def hexdigest(self) -> str:
            return "0" * 16

    monkeypatch.setattr(naming, "blake2b", Same)
    shop = Shop(policy("p", app("front")), policy("q", app("cart"), target={"matchLabels": {"app": "front"}}))
    assert {name for name in shop.nodes.kernels["n1"].sets if name.startswith("p4-")} == {
        "p4-0000000000000000",
        "p4-0000000000000000-2",
    }
    assert shop.passes("10.32.1.1", "10.32.1.3") and not shop.passes("10.32.1.2", "10.32.1.3")
    delete_object(shop.model, "NetworkPolicy", "p", "shop")
    shop.change()
    assert shop.passes("10.32.1.2", "10.32.1.1") and not shop.passes("10.32.1.3", "10.32.1.1")


def test_pod_that_may_send_nothing_sends_no_multicast() -> None:
    alone = {"podSelector": {}, "policyTypes": ["Egress"]}
    assert Shop().passes("10.32.1.1", "224.0.0.251")
    assert not Shop({"metadata": {"namespace": "shop", "name": "p"}, "spec": alone}).passes("10.32.1.1", "224.0.0.251")


ISOLATE_EGRESS = {
    "metadata": {"namespace": "shop", "name": "egress"},
    "spec": {"podSelector": {"matchLabels": {"app": "db"}}, "policyTypes": ["Egress"]},
}


def test_egress_chain_exists_only_while_it_isolates_a_local_pod() -> None:
    shop = Shop({**ISOLATE_EGRESS, "spec": {**ISOLATE_EGRESS["spec"], **app("batch")}})
    assert "egress" not in shop.start.new_chains and "ingress" in shop.start.new_chains
    assert "egress" in shop.pod("job", "10.32.1.9", app="batch").new_chains
    assert not shop.passes("10.32.1.9", "10.32.1.1")
    assert "egress" in shop.pod("job", "10.32.1.9", app="other").gone_chains


def test_postrouting_hook_adds_an_anti_spoofing_chain() -> None:
    chains = Shop(ISOLATE_EGRESS, options=Options(Hook.POSTROUTING)).nodes.kernels["n1"].chains
    assert {(name, chain.base.hook.value, chain.base.priority) for name, chain in chains.items() if chain.base} == {
        ("egress-forwarded", "forward", -5),
        ("egress", "postrouting", 93),
        ("ingress", "postrouting", 95),
        ("forged", "prerouting", -300),
    }


DB4, DB6 = "10.32.0.5", "fd00::5"


def define_policy(**spec: Any) -> Document:
    return {"metadata": {"namespace": "shop", "name": "p"}, "spec": spec}


def pod(uid: str = "1", created: str = "1") -> Document:
    metadata = {"namespace": "shop", "name": "db", "uid": uid, "creationTimestamp": created}
    return {"metadata": metadata, "spec": {"nodeName": "n1"}, "status": {"podIPs": [{"ip": DB4}, {"ip": DB6}]}}


def is_allowed(rules: list[Document], source: str, protocol: int, port: int = 0, **icmp: int) -> bool:
    """The verdict on a connection to a pod with these ingress rules. The model and the plan must agree on it."""
    model = Model()
    POD.apply(model, pod())
    NETWORK_POLICY.apply(model, define_policy(ingress=rules))
    nodes = Nodes(model, "n1")
    nodes.update()
    destination = ip_address(DB6 if ":" in source else DB4)
    connection = PolicyConnection(ip_address(source).packed, destination.packed, protocol, port, **icmp)
    allowed = judge(model, connection).allowed
    assert nodes.passes(connection) == allowed
    return allowed


@pytest.mark.parametrize(
    ("peer", "sizes"),
    [({"podSelector": {}}, [4, 16]), ({"ipBlock": {"cidr": "10.0.0.0/8"}}, [4]), ({"ipBlock": {"cidr": "::/0"}}, [16])],
)
@pytest.mark.parametrize(("direction", "peers"), [(Direction.INGRESS, "from"), (Direction.EGRESS, "to")])
def test_peers_are_combined_only_with_named_ports_of_their_address_family(
    direction: Direction, peers: str, peer: Document, sizes: list[int]
) -> None:
    """A rule with both families can never match, so no verdict reveals it."""
    parsed = parse(define_policy(**{direction.name.lower(): [{peers: [peer], "ports": [{"port": "http"}]}]}))
    rules = compile_rules(parsed, direction, lambda identity, size: f"set{size}")
    addresses: list[list[Field]] = [
        [match.fields[0] for match in rule.matches if isinstance(match, InSet)] for rule in rules
    ]
    assert [[field.size for field in fields] for fields in addresses] == [[size, size] for size in sizes]


@pytest.mark.parametrize(
    ("port", "valid"),
    [
        ({"port": 0}, False),
        ({"port": 1}, True),
        ({"port": 65535}, True),
        ({"port": 65536}, False),
        ({"port": 80, "endPort": 79}, False),
        ({"port": 80, "endPort": 80}, True),
        ({"port": 80, "endPort": 65536}, False),
    ],
)
def test_port_range_is_valid_only_within_1_to_65535(port: Document, valid: bool) -> None:
    assert (not parse(define_policy(ingress=[{"ports": [port]}])).error) == valid


def test_port_range_includes_both_ends_and_only_its_protocol() -> None:
    rules = [{"ports": [{"port": 80, "endPort": 82}, {"port": 84}]}]
    assert [port for port in range(78, 87) if is_allowed(rules, "192.0.2.1", Protocol.TCP, port)] == [80, 81, 82, 84]
    assert not is_allowed(rules, "192.0.2.1", Protocol.UDP, 80)


def test_ip_block_includes_its_first_and_last_address_but_not_those_of_its_exception() -> None:
    rules = [{"from": [{"ipBlock": {"cidr": "192.0.2.8/29", "except": ["192.0.2.10/31"]}}]}]
    allowed = [host for host in range(6, 18) if is_allowed(rules, f"192.0.2.{host}", Protocol.TCP, 80)]
    assert allowed == [8, 9, 12, 13, 14, 15]


@pytest.mark.parametrize(("hops", "expected"), [(255, [*range(133, 138)]), (254, []), (1, [])])
def test_only_neighbour_discovery_from_the_link_reaches_an_isolated_pod(hops: int, expected: list[int]) -> None:
    exempt = [kind for kind in range(128, 146) if is_allowed([], "2001:db8::1", ICMP6, icmp_type=kind, hop_limit=hops)]
    assert exempt == expected


def test_pod_recreated_within_the_same_second_replaces_its_predecessor() -> None:
    model = Model()
    POD.apply(model, pod(uid="old"))
    POD.apply(model, pod(uid="new"))
    assert model.pods["shop", "db"].uid == "new"
