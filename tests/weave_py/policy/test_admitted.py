"""The owners of this node's addresses from ADD to DEL, and the rules for unknown addresses."""

from ipaddress import ip_address, ip_network
from typing import Any
from unittest.mock import Mock

import pytest

from tests.weave_py.policy.cluster_policies import cluster_policy, egress, ingress, namespace, tcp
from tests.weave_py.policy.models import apply_object, delete_object
from tests.weave_py.policy.nodes import Nodes
from tests.weave_py.policy.test_model import ADDRESS, OTHER, a_pod, owner
from weave_py.policy.admitted import AdmittedPods
from weave_py.policy.kernel.ports import Port
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.verdict import PolicyConnection, judge

KEY = ("shop", "a")
LINGERING = ("shop", "a~a")


def admit_pod(uid: str = "a") -> tuple[Model, AdmittedPods]:
    model, admitted = Model(), AdmittedPods(None)
    model.set_namespace("shop", {})
    apply_object(model, "Pod", a_pod("a", ""))
    admitted.add_interface(KEY, uid, "c1/eth0", [ADDRESS])
    admitted.apply_to(model, "n1")
    assert owner(model) == "a"
    return model, admitted


def forge_uid() -> dict[str, Any]:
    """A namesake on another node, whose author gives it the annotation of a static pod."""
    pod = a_pod("a", "", uid="new", created="z", nodeName="n2")
    pod["metadata"]["annotations"] = {"kubernetes.io/config.mirror": "a"}
    return pod


@pytest.mark.parametrize("uid", ["a", ""])
@pytest.mark.parametrize(
    "successor", [None, a_pod("a", "", uid="new", created="z"), a_pod("a", phase="Failed"), forge_uid()]
)
def test_sandbox_without_its_pod_lingers_until_del(uid: str, successor: dict[str, Any] | None) -> None:
    model, admitted = admit_pod(uid)
    delete_object(model, "Pod", "a", "shop")
    if successor:
        apply_object(model, "Pod", successor)
    assert admitted.apply_to(model, "n1") == {LINGERING: ("a", (ADDRESS,), ())}
    assert (owner(model), model.addresses(LINGERING)) == ("a", (ADDRESS,))
    assert admitted.remove_interface(KEY, uid, "c1/eth0")
    admitted.apply_to(model, "n1")
    assert owner(model) is None


def test_successor_starts_beside_the_lingering_pod() -> None:
    model, admitted = admit_pod()
    apply_object(model, "Pod", a_pod("a", "", uid="new", created="z"))
    admitted.add_interface(KEY, "new", "c2/eth0", [OTHER])
    assert admitted.apply_to(model, "n1") == {KEY: ("new", (OTHER,), ()), LINGERING: ("a", (ADDRESS,), ())}


def test_pod_that_started_unknown_gets_its_rules_later() -> None:
    model, admitted = Model(), AdmittedPods(None)
    model.set_namespace("shop", {})
    admitted.add_interface(KEY, "a", "c1/eth0", [ADDRESS])
    admitted.apply_to(model, "n1")
    assert owner(model) is None
    apply_object(model, "Pod", a_pod("a", ""))
    admitted.apply_to(model, "n1")
    assert owner(model) == "a"


def test_missed_del_shows_in_a_missing_port_or_in_the_next_owner() -> None:
    model, admitted = admit_pod()
    admitted.reconcile_ports({}, set(), [])
    assert admitted.list_interfaces() == {"c1/eth0"}, "its ADD came after the ports were listed"
    admitted.add_interface(("shop", "b"), "b", "c2/eth0", [ADDRESS])
    assert admitted.list_interfaces() == {"c2/eth0"}
    admitted.reconcile_ports({}, {"c2/eth0"}, [])
    assert (admitted.list_interfaces(), admitted.apply_to(model, "n1")) == (set(), {KEY: ("a", (), ())})


def test_pod_of_weave_net_is_adopted_by_the_name_of_its_port() -> None:
    model, admitted = Model(), AdmittedPods(None)
    model.set_namespace("shop", {})
    apply_object(model, "Pod", a_pod("a"))
    ports = {"vethweplfffffff": Port(b"", ""), "c2/eth0": Port(OTHER, ""), "vethwepl0123456": Port(b"", "shop/a")}
    admitted.reconcile_ports(ports, set(), model.pods.values())
    assert admitted.list_interfaces() == {"vethwepl0123456"}
    assert admitted.remove_interface(KEY, "a", "0123456789abcdef/eth0")


@pytest.mark.parametrize(
    ("rules", "peer", "allowed"),
    [
        ([ingress("Deny", namespace("yard"))], "10.32.9.9", False),
        ([ingress("Deny", namespace("yard"), protocols=[tcp(81)])], "10.32.9.9", True),
        ([ingress("Accept", {"namespaces": {}}), ingress("Deny", namespace("yard"))], "10.32.9.9", False),
        ([ingress("Deny", namespace("yard"))], "10.32.0.1", True),
        ([ingress("Deny", namespace("yard"))], "10.32.0.6", True),
        ([ingress("Deny", namespace("yard"))], "192.0.2.7", True),
        ([egress("Deny", namespace("yard"))], "10.32.9.9", False),
        ([egress("Deny", namespace("yard"), protocols=[{"destinationNamedPort": "web"}])], "10.32.9.9", False),
        ([egress("Deny", {"nodes": {}})], "10.32.9.9", True),
        ([egress("Accept", {"networks": ["10.32.9.0/24"]}), egress("Deny", namespace("yard"))], "10.32.9.9", True),
    ],
)
def test_unknown_address_matches_deny_rules_with_pods_as_peers(rules: list[Any], peer: str, allowed: bool) -> None:
    """10.32.0.1 is a node's, and 10.32.0.6 a pod's that no rule denies."""
    model = Model()
    apply_object(model, "Namespace", {"metadata": {"name": "shop", "labels": {"kubernetes.io/metadata.name": "shop"}}})
    apply_object(model, "Node", {"metadata": {"name": "n2"}, "status": {"addresses": [{"address": "10.32.0.1"}]}})
    apply_object(model, "Pod", a_pod("a"))
    apply_object(model, "Pod", a_pod("b", "10.32.0.6", nodeName="n2"))
    apply_object(model, "ClusterNetworkPolicy", cluster_policy("p", *rules))
    assert not model.list_faults()
    nodes = Nodes(model, "n1")
    nodes.update()
    model.set_pod_networks((ip_network("10.32.0.0/12"),))
    nodes.update()
    ends = (ADDRESS, ip_address(peer).packed)
    connection = PolicyConnection(*(ends if "to" in rules[0] else ends[::-1]), 6, 80)
    assert (nodes.passes(connection), judge(model, connection).allowed) == (allowed, allowed)


def test_check_of_ports_spares_an_interface_whose_port_was_created_meanwhile() -> None:
    _, admitted = admit_pod()
    earlier = admitted.begin_port_check()
    admitted.add_interface(KEY, "a", "c1/eth0", [ADDRESS])
    admitted.reconcile_ports({}, earlier, [])
    assert admitted.list_interfaces() == {"c1/eth0"}
    admitted.reconcile_ports({}, admitted.begin_port_check(), [])
    assert not admitted.list_interfaces()


@pytest.mark.parametrize("count", [1, 30])
def test_event_of_a_remote_pod_reads_no_local_record(count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    def commit() -> int:
        bind.reset_mock()
        admitted.apply_to(model, "n1")
        model.take_dirty()
        admitted.save()
        return bind.call_count

    model, admitted = admit_pod()
    monkeypatch.setattr(admitted, "bind", bind := Mock(wraps=admitted.bind))
    for number in range(count):
        apply_object(model, "Pod", a_pod(f"p{number}", ""))
        admitted.add_interface(("shop", f"p{number}"), f"p{number}", f"p{number}/eth0", [bytes((10, 33, 0, number))])
    commit()
    commit()
    apply_object(model, "Pod", a_pod("far", "10.32.0.6", nodeName="n2"))
    assert commit() == 0
    delete_object(model, "Pod", "a", "shop")
    assert LINGERING in admitted.apply_to(model, "n1")
