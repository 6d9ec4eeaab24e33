"""A pod whose Pod ends before its sandbox, as its own node n1 and the node n2 see it."""

import json
from collections.abc import Callable
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from tests.weave_py.policy.cluster_policies import EVERYWHERE, cluster_policy, egress, ingress, tcp
from tests.weave_py.policy.models import apply_object, delete_object
from tests.weave_py.policy.nodes import Nodes
from tests.weave_py.policy.test_model import ADDRESS, OTHER, a_pod, owner, publish
from weave_py.policy.admitted import AdmittedPods
from weave_py.policy.catch_up import CatchUp
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import format_pod_addresses_annotation
from weave_py.policy.model.verdict import PolicyConnection
from weave_py.shared.kube_api.resource import BRIDGE_ADDRESSES

Document = dict[str, Any]
_KEY = ("shop", "a")
_LABELS = {"matchLabels": {"app": "a"}}
_SELECTOR = {"namespaceSelector": {"matchLabels": {"team": "shop"}}, "podSelector": _LABELS}
_PORTS = {80, 81, 82, 83}
# The ports that the policies leave open from the pod to its peer, and back.
_ALLOWED = {80}, {81}


def define_pod(**fields: Any) -> Document:
    pod = a_pod("a", "", containers=[{"ports": [{"name": "web", "containerPort": 81}]}], **fields)
    pod["metadata"]["labels"] = {"app": "a"}
    return pod


def define_policy(namespace: str, rule: Document) -> Document:
    return {"metadata": {"namespace": namespace, "name": "in"}, "spec": {"podSelector": {}, "ingress": [rule]}}


class Scene:
    """The API server's objects, and the model and the rules of each node."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.objects: dict[tuple[str, str, str], Document] = {}
        self.nodes = {name: self._list_objects(name) for name in ("n1", "n2")}
        self.admitted = AdmittedPods(path)
        for name in ("shop", "town"):
            self.put("Namespace", {"metadata": {"name": name, "labels": {"team": name}}})
        peer = a_pod("peer", "10.32.0.6", nodeName="n2")
        peer["metadata"]["namespace"] = "town"
        self.put("Pod", peer)
        self.put("Pod", define_pod())
        self.admitted.add_interface(_KEY, "a", "c1/eth0", [ADDRESS])
        self.commit()

    def _list_objects(self, node: str) -> Nodes:
        model = Model()
        model.set_pod_networks((ip_network("10.32.0.0/12"),))
        for (kind, *_), document in self.objects.items():
            apply_object(model, kind, document)
        return Nodes(model, node)

    def put(self, kind: str, document: Document, *only: str) -> None:
        self.objects[kind, document["metadata"]["name"], document["metadata"].get("namespace", "")] = document
        for name in only or self.nodes:
            apply_object(self.nodes[name].model, kind, document)

    def delete(self, kind: str, name: str, namespace: str = "") -> None:
        del self.objects[kind, name, namespace]
        for node in self.nodes.values():
            delete_object(node.model, kind, name, namespace)

    def add_policies(self) -> None:
        self.put("NetworkPolicy", define_policy("shop", {"ports": [{"port": "web"}]}))
        self.put("NetworkPolicy", define_policy("town", {"from": [_SELECTOR], "ports": [{"port": 80, "endPort": 82}]}))
        sending = cluster_policy("out", egress("Deny", EVERYWHERE, protocols=[tcp(81)]), subject={"pods": _SELECTOR})
        rule = ingress("Deny", {"pods": _SELECTOR}, protocols=[tcp(82)])
        for policy in (sending, cluster_policy("in", rule, subject={"namespaces": {}})):
            self.put("ClusterNetworkPolicy", policy)
        self.commit()

    def commit(self) -> bool:
        """Return whether the rules of a node have changed."""
        own, other = (node.model for node in self.nodes.values())
        publish(other, format_pod_addresses_annotation(self.admitted.apply_to(own, "n1"), "now"))
        AdmittedPods(None).apply_to(other, "n2")
        self.admitted.save()
        changes = [node.update()[name] for name, node in self.nodes.items()]
        return any(changes)

    def restart(self) -> None:
        self.nodes["n1"], self.admitted = self._list_objects("n1"), AdmittedPods(self.path)

    def list_open_ports(self, address: bytes = ADDRESS) -> tuple[set[int], ...]:
        self.commit()
        nodes = self.nodes.values()
        return tuple(
            {port for port in _PORTS if all(node.passes(PolicyConnection(*ends, 6, port)) for node in nodes)}
            for ends in ((address, OTHER), (OTHER, address))
        )


@pytest.fixture
def scene(tmp_path: Path) -> Scene:
    return Scene(tmp_path / "admitted.json")


_ENDS: dict[str, Callable[[Scene], None]] = {
    "deleted": lambda scene: scene.delete("Pod", "a", "shop"),
    "failed": lambda scene: scene.put("Pod", define_pod(phase="Failed")),
    "replaced": lambda scene: scene.put("Pod", a_pod("a", "", uid="new", created="z")),
    "replaced elsewhere": lambda scene: scene.put("Pod", a_pod("a", "", uid="new", created="z", nodeName="n2")),
}


@pytest.mark.parametrize("end", _ENDS)
@pytest.mark.parametrize("has_policies", [False, True])
@pytest.mark.parametrize("is_seen", [False, True])
def test_end_of_a_pod_changes_no_rule_until_del(scene: Scene, end: str, has_policies: bool, is_seen: bool) -> None:
    if has_policies:
        scene.add_policies()
    _ENDS[end](scene)
    if is_seen:
        assert not scene.commit()
    rules = scene.nodes["n1"].kernels
    scene.restart()
    assert scene.list_open_ports() == (_ALLOWED if has_policies else (_PORTS, _PORTS))
    assert scene.nodes["n1"].kernels == rules
    scene.admitted.remove_interface(_KEY, "a", "c1/eth0")
    scene.commit()
    for node in scene.nodes.values():
        assert owner(node.model) is None and not any(pod.is_lingering for pod in node.model.pods.values())


def test_pod_keeps_its_deleted_namespace_and_policy_until_del(scene: Scene) -> None:
    scene.add_policies()
    scene.delete("Pod", "a", "shop")
    scene.delete("NetworkPolicy", "in", "shop")
    scene.delete("Namespace", "shop")
    for _ in range(3):
        assert scene.list_open_ports() == _ALLOWED
        scene.restart()
    scene.commit()
    scene.admitted.remove_interface(_KEY, "a", "c1/eth0")
    scene.commit()
    for node in scene.nodes.values():
        assert (set(node.model.namespaces), set(node.model.policies)) == ({"town"}, {("town", "in")})
    scene.commit()
    assert json.loads(scene.path.read_text()) == []


def test_kept_policy_selects_no_successor_until_it_is_created_again(scene: Scene) -> None:
    scene.add_policies()
    policy, address = scene.objects["NetworkPolicy", "in", "shop"], ip_address("10.32.0.7").packed
    scene.put("Pod", define_pod(uid="new", created="z"))
    scene.admitted.add_interface(_KEY, "new", "c2/eth0", [address])
    scene.delete("NetworkPolicy", "in", "shop")
    assert (scene.list_open_ports(), scene.list_open_ports(address)) == (_ALLOWED, ({80}, _PORTS))
    scene.put("NetworkPolicy", policy)
    scene.admitted.remove_interface(_KEY, "a", "c1/eth0")
    assert scene.list_open_ports(address) == _ALLOWED


def test_other_node_may_see_the_publication_before_the_end_of_the_pod(scene: Scene) -> None:
    scene.add_policies()
    for node in ("n1", "n2"):
        scene.put("Pod", define_pod(phase="Failed"), node)
        assert not scene.commit()


def test_static_pod_keeps_its_rules_while_its_mirror_is_replaced(scene: Scene) -> None:
    scene.add_policies()
    scene.delete("Pod", "a", "shop")
    assert not scene.commit()
    scene.put("Pod", define_pod(created="z"))
    assert not scene.commit()
    assert all(node.model.pods_in["shop"] == {_KEY} for node in scene.nodes.values())


def test_lingering_pod_of_a_silent_node_yields_its_address_and_goes_with_the_node(scene: Scene) -> None:
    model = scene.nodes["n2"].model
    scene.delete("Pod", "a", "shop")
    assert owner(model) == "a"
    scene.put("Pod", a_pod("b"))
    assert owner(model) == "b"
    model.delete_node("n1")
    assert model.pods_in["shop"] == {("shop", "b")}


@pytest.mark.parametrize("end", _ENDS)
@pytest.mark.parametrize(("is_confirmed", "deadline"), [(False, 1010), (True, 1300)])
def test_pod_that_is_never_withdrawn_expires_only_on_other_nodes(
    scene: Scene, end: str, is_confirmed: bool, deadline: float
) -> None:
    def expire(now: float) -> list[float | None]:
        return [node.model.expire_remote_pods(now, 300, 10) for node in scene.nodes.values()]

    scene.add_policies()
    _ENDS[end](scene)
    assert expire(1000) == [None, 1010]
    if is_confirmed:
        scene.commit()
    assert expire(deadline - 1) == [None, deadline]
    assert expire(deadline) == [None, None]
    assert scene.list_open_ports() == (set(), {81})
    assert [owner(node.model) for node in scene.nodes.values()] == ["a", None]
    assert scene.nodes["n2"].model.is_unidentified(ADDRESS)


def test_node_inherits_nothing_with_the_address_of_a_lingering_pod(scene: Scene) -> None:
    model = scene.nodes["n2"].model
    scene.delete("Pod", "a", "shop")
    scene.put("Node", {"metadata": {"name": "n3", "annotations": {BRIDGE_ADDRESSES: str(ip_address(ADDRESS))}}})
    model.expire_remote_pods(0, 300, 10)
    assert owner(model) is None and not model.is_unidentified(ADDRESS)


@pytest.mark.parametrize("fields", [{}, {"bound": True}], ids=["0.2.0", "0.3.0"])
@pytest.mark.parametrize("ends_before_upgrade", [False, True])
def test_record_without_labels_closes_a_deleted_pod_only_under_policies(
    scene: Scene, fields: Document, ends_before_upgrade: bool
) -> None:
    row = {"namespace": "shop", "name": "a", "uid": "a", "addresses": {"c1/eth0": [ADDRESS.hex()]}}
    scene.path.write_text(json.dumps([row | fields]))
    scene.restart()
    if not ends_before_upgrade:
        scene.commit()
    scene.delete("Pod", "a", "shop")
    assert scene.list_open_ports() == (_PORTS, _PORTS)
    scene.add_policies()
    scene.restart()
    assert scene.list_open_ports() == ((set(), set()) if ends_before_upgrade else _ALLOWED)
    scene.admitted.remove_interface(_KEY, "a", "c1/eth0")
    scene.commit()
    assert scene.nodes["n1"].model.cluster_policies.keys() == {"in", "out"}


@pytest.mark.parametrize("is_confirmed", [False, True])
def test_lingering_pod_keeps_its_confirmation_beside_a_successor(scene: Scene, is_confirmed: bool) -> None:
    model, catch_up = scene.nodes["n1"].model, CatchUp(Mock(), Mock())
    catch_up.track_pod(model.pods[_KEY], has_run=is_confirmed)
    _ENDS["replaced"](scene)
    confirmations = [catch_up.track_pod(model.pods[key]) for key in sorted(model.pods_in["shop"])]
    assert [one.done.is_set() for one in confirmations] == [False, is_confirmed]
