"""The model: owners of addresses, the node's reports about its pods, and parsed pods."""

from ipaddress import ip_address
from typing import Any

import pytest
import yaml

from tests.vectors import ROOT
from tests.weave_py.policy.models import apply_object, delete_object
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import PodAddresses, format_pod_addresses_annotation, parse_pod
from weave_py.policy.model.pods import DirtyKeys
from weave_py.policy.model.policy import NamedPort
from weave_py.policy.model.selector import Requirement, Selector
from weave_py.policy.model.traffic import Protocol
from weave_py.shared.kube_api.resource import POD_ADDRESSES

ADDRESS = ip_address("10.32.0.5").packed
OTHER = ip_address("10.32.0.6").packed


def a_pod(name: str, address: str = "10.32.0.5", uid: str = "", created: str = "", **spec: Any) -> dict[str, Any]:
    metadata = {"namespace": "shop", "name": name, "uid": uid or name, "creationTimestamp": created or name}
    status = {"phase": spec.pop("phase", "Running"), "podIP": address}
    return {"metadata": metadata, "spec": {"nodeName": "n1", **spec}, "status": status}


def owner(model: Model, address: bytes = ADDRESS) -> str | None:
    found = model.owner(address)
    return None if found is None else found.name


def test_newer_of_two_pods_owns_a_shared_address_until_it_is_deleted() -> None:
    model = Model()
    apply_object(model, "Pod", a_pod("b"))
    apply_object(model, "Pod", a_pod("a"))
    assert owner(model) == "b"
    assert model.addresses(("shop", "a")) == ()
    model.take_dirty()
    delete_object(model, "Pod", "b", "shop")
    assert owner(model) == "a"
    assert model.take_dirty().pods == {("shop", "a"), ("shop", "b")}


def test_admission_overrides_age_and_status() -> None:
    model = Model()
    apply_object(model, "Pod", a_pod("b"))
    apply_object(model, "Pod", a_pod("a", ""))
    assert model.admit("shop", "a", "a", [ADDRESS])
    assert owner(model) == "a"
    assert model.admit("shop", "a", "a", [])
    assert owner(model) == "b"
    apply_object(model, "Pod", a_pod("a", "10.32.0.6"))
    assert owner(model, OTHER) is None


def publish(model: Model, text: str, node: str = "n1") -> None:
    metadata = {"name": node, "annotations": {POD_ADDRESSES: text}}
    apply_object(model, "Node", {"metadata": metadata, "status": {"nodeInfo": {"bootID": "now"}}})


def test_published_addresses_override_age_and_status() -> None:
    model = Model()
    publish(model, '{"boot":"now","pods":{"shop/a":["a","10.32.0.5"]},"outdated":{"shop/a":["10.32.0.6"]}}')
    apply_object(model, "Pod", a_pod("b"))
    apply_object(model, "Pod", a_pod("a", "10.32.0.6"))
    assert (owner(model), owner(model, OTHER), model.list_unpublished_nodes()) == ("a", None, [])
    version = model.policy_version
    model.take_dirty()
    publish(model, format_pod_addresses_annotation({("shop", "a"): PodAddresses("a", (), (OTHER,))}, "now"))
    assert (owner(model), owner(model, OTHER), model.policy_version) == ("b", None, version)
    assert model.take_dirty() == DirtyKeys(pods={("shop", "a"), ("shop", "b")})
    delete_object(model, "Node", "n1", "")
    assert owner(model, OTHER) == "a"


@pytest.mark.parametrize(
    ("node", "text", "unpublished"),
    [
        ("n2", '{"boot":"now","pods":{"shop/a":["a","10.32.0.6"]}}', []),
        ("n1", '{"boot":"now","pods":{"shop/a":["namesake","10.32.0.6"]}}', []),
        ("n1", '{"boot":"earlier","pods":{"shop/a":["a","10.32.0.6"]}}', ["n1"]),
        ("n1", '{"boot":"now","pods":{"shop/a":["a","10.32.0.6",7]}}', ["n1"]),
        ("n1", '{"boot":"now","pods":{"a":[]}}', ["n1"]),
        ("n1", '{"pods":[]}', ["n1"]),
        ("n1", "[]", ["n1"]),
        ("n1", "", ["n1"]),
    ],
)
def test_foreign_outdated_or_malformed_publication_leaves_the_status_in_force(node, text, unpublished) -> None:
    model = Model()
    apply_object(model, "Pod", a_pod("a"))
    publish(model, text, node)
    assert (owner(model), owner(model, OTHER), model.list_unpublished_nodes()) == ("a", None, unpublished)


def test_unknown_pod_is_not_admitted() -> None:
    model = Model()
    assert not model.admit("shop", "a", "", [ADDRESS])
    apply_object(model, "Pod", a_pod("a"))
    assert not model.admit("shop", "a", "another", [OTHER])
    assert owner(model) == "a"


def test_recreated_pod_ignores_late_events_of_its_predecessor() -> None:
    model = Model()
    apply_object(model, "Pod", a_pod("a", uid="old", created="1"))
    model.admit("shop", "a", "old", [OTHER])
    apply_object(model, "Pod", a_pod("a", uid="new", created="2"))
    model.admit("shop", "a~old", "old", [])
    assert (owner(model), owner(model, OTHER)) == ("a", None)
    apply_object(model, "Pod", a_pod("a", "10.32.0.6", uid="old", created="1"))
    delete_object(model, "Pod", "a", "shop", uid="old")
    assert (owner(model), owner(model, OTHER)) == ("a", None)
    delete_object(model, "Pod", "a", "shop", uid="new")
    assert owner(model) is None


@pytest.mark.parametrize("change", [{"phase": "Succeeded"}, {"phase": "Failed"}, {"hostNetwork": True}])
def test_finished_pods_and_those_on_the_hosts_network_have_no_address(change: dict[str, Any]) -> None:
    model = Model()
    apply_object(model, "Pod", a_pod("a", **change))
    assert owner(model) is None
    model.admit("shop", "a", "", [ADDRESS])
    assert owner(model) is None


def test_unchanged_object_marks_nothing_dirty() -> None:
    model = Model()
    policy = {"metadata": {"namespace": "shop", "name": "p"}, "spec": {"podSelector": {}}}
    space = {"metadata": {"name": "shop", "labels": {"a": "b"}}}
    node = {"metadata": {"name": "n1"}, "status": {"addresses": [{"type": "Hostname", "address": "n1"}]}}
    listed = {"Pod": a_pod("a"), "NetworkPolicy": policy, "Namespace": space, "Node": node}
    for kind, document in listed.items():
        apply_object(model, kind, document)
    assert model.take_dirty() == model.all_keys()
    for kind, document in listed.items():
        apply_object(model, kind, document)
    assert model.take_dirty() == DirtyKeys()


def test_named_ports_are_those_of_all_containers_and_the_first_counts() -> None:
    http = [{"name": "http", "containerPort": number} for number in (80, 8080)]
    side = [{"ports": [http[1], {"name": "dns", "containerPort": 53, "protocol": "UDP"}, {"containerPort": 7}]}]
    document = a_pod("a", containers=[{"ports": http[:1]}], initContainers=side)
    assert parse_pod(document).ports == ((NamedPort("http", Protocol.TCP), 80), (NamedPort("dns", Protocol.UDP), 53))


def test_a_static_pod_is_known_by_the_uid_that_the_kubelet_gave_it() -> None:
    """The API holds its mirror, whose UID the API server chose."""
    mirror = yaml.safe_load((ROOT / "npc/static-pod-mirror.yaml").read_text())
    mirror["metadata"]["uid"] = "0e5f7c3e-2f0b-4f1e-9a55-0c7f9a1f6f00"
    model = Model()
    apply_object(model, "Pod", mirror)
    assert model.admit("default", "pod1", "4f5a0c7c8c1d2e3f4a5b6c7d8e9f0a1b", [ADDRESS])
    assert owner(model) == "pod1"


@pytest.mark.parametrize(
    ("host_network", "phase", "count"), [(False, "Running", 1), (True, "Running", 0), (False, "Succeeded", 0)]
)
def test_policy_selects_neither_host_network_nor_finished_pods(host_network: bool, phase: str, count: int) -> None:
    model, metadata = Model(), {"namespace": "shop", "name": "db"}
    apply_object(model, "NetworkPolicy", {"metadata": metadata, "spec": {"podSelector": {}}})
    pod = {"metadata": metadata, "spec": {"hostNetwork": host_network}, "status": {"phase": phase}}
    apply_object(model, "Pod", pod)
    assert len(model.policies_selecting(model.pods["shop", "db"])) == count


@pytest.mark.parametrize(
    ("operator", "values", "text"),
    [("In", ("a",), "app=a"), ("In", ("a", "b"), "app in (a,b)"), ("NotIn", ("a",), "app notin (a)")],
)
def test_requirement_is_shown_as_equality_only_if_it_is_one(operator: str, values: tuple[str, ...], text: str) -> None:
    assert str(Requirement("app", operator, values)) == text


@pytest.mark.parametrize(("operator", "text"), [("Exists", "app"), ("DoesNotExist", "!app")])
def test_requirement_without_values_is_shown_as_in_kubectl(operator: str, text: str) -> None:
    assert str(Requirement("app", operator, ())) == text


@pytest.mark.parametrize(("operator", "label"), [("In", ("app", "a")), ("NotIn", None)])
def test_only_an_included_value_is_a_required_label(operator: str, label: tuple[str, str] | None) -> None:
    assert Selector((Requirement("app", operator, ("a",)),)).required_label() == label
