"""The cluster's objects in the stand-in API server. Pods and Nodes are copies of those that a real server has sent."""

import json
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache
from typing import ClassVar

from bench.machine import ROOT
from bench.node.layout import API_PORT, REAL_NODE, Pod, locate_node, name_node
from lab.net import run
from tests.weave_py.shared.kube_api.objects import Change, Objects
from tests.weave_py.shared.kube_api.patches import Selector
from tests.weave_py.shared.kube_api.resources import Resource
from weave_py.shared.kube_api.resource import Object

_VECTORS = ROOT / "tests/vectors/kube-api"
_NODE = json.loads((_VECTORS / "06-nodes-list.json").read_text())["response"]["body"]["items"][0]
BOOT_ID = _NODE["status"]["nodeInfo"]["bootID"]
_EVENTS = json.loads((_VECTORS / "43-watch-pods-from-rv.json").read_text())["lines"]
# The states of one pod, from its creation to the last one before its removal.
_POD_STATES = [event["object"] for _, event in _EVENTS if event["object"]["metadata"].get("name") == "p1"][:-1]
# They are grouped by what happens in between: CNI ADD follows SCHEDULED, and CNI DEL follows TERMINATING.
SCHEDULED, STARTED, TERMINATING, ENDED = (0, 1, 2), (3, 4), (5, 6), (7, 8)
RUNNING = STARTED[-1:]
_MAX_HISTORY = 100_000


def build_pod(pod: Pod, index: int) -> Object:
    """Return a pod's document in the state with this index. Each team has labels of its own."""
    state, host = _POD_STATES[index], locate_node(pod.node)
    metadata = state["metadata"] | {"name": pod.name, "namespace": pod.namespace, "uid": pod.uid}
    metadata["labels"] = _build_labels(pod.team)
    spec, status = dict(state["spec"]), dict(state["status"])
    if "nodeName" in spec:
        spec["nodeName"] = name_node(pod.node)
    if "hostIP" in status:
        status |= {"hostIP": host, "hostIPs": [{"ip": host}]}
    if "podIP" in status:
        status |= {"podIP": str(pod.addresses[0]), "podIPs": [{"ip": str(address)} for address in pod.addresses]}
    return {"metadata": metadata, "spec": spec, "status": status}


@cache
def _build_labels(team: int) -> dict[str, str]:
    return {
        "app.kubernetes.io/name": "web",
        "app.kubernetes.io/instance": f"web-{team}",
        "pod-template-hash": "7d4b9c8f6d",
    }


def count_sent_bytes() -> None:
    """Have the kernel count what the API server sends."""
    rule = f"type filter hook output priority 0; tcp sport {API_PORT} counter"
    run("nft", "-f", "-", stdin=f"table ip api {{ chain output {{ {rule}; }}; }}\n")


def read_sent_bytes() -> int:
    return int(run("nft", "list table ip api").partition(" bytes ")[2].split()[0])


@dataclass(frozen=True, slots=True)
class RemotePodChange(Change):
    """A change of another node's pod. `sent` counts the events that watches have made of all such changes."""

    sent: ClassVar[int] = 0

    def event(self, selects: Selector, resource: Resource) -> Object | None:
        event = Change.event(self, selects, resource)
        RemotePodChange.sent += event is not None
        return event


class ClusterObjects(Objects):
    """Stores documents without checking or copying them, so that they share their unchanged parts."""

    def add_team(self, team: int) -> None:
        """Add a namespace whose pods admit only each other."""
        spec: Object = {"podSelector": {}, "ingress": [{"from": [{"podSelector": {}}]}]}
        self.put("networkpolicies", {"metadata": {"namespace": f"team-{team}", "name": "own"}, "spec": spec})

    def write_node(self, number: int, annotations: dict[str, str]) -> None:
        name = name_node(number)
        annotations = _NODE["metadata"]["annotations"] | annotations
        labels = _NODE["metadata"]["labels"] | {"kubernetes.io/hostname": name}
        metadata = _NODE["metadata"] | {"name": name, "uid": name, "labels": labels, "annotations": annotations}
        status = _NODE["status"] | {"addresses": [{"type": "InternalIP", "address": locate_node(number)}]}
        self._write_document("nodes", {"metadata": metadata, "spec": {}, "status": status})

    def write_pod(self, pod: Pod, states: Iterable[int]) -> None:
        for state in states:
            self._write_document("pods", build_pod(pod, state))

    def _write_document(self, plural: str, document: Object) -> None:
        resource, metadata = self.resource(plural), document["metadata"]
        key, stored = (metadata.get("namespace", ""), metadata["name"]), self._stored[resource]
        self._version += 1
        metadata["resourceVersion"] = str(self._version)
        before, stored[key] = stored.get(key), document
        self._publish_change(resource, Change(self._version, before, document))
        del self._history[resource][:-_MAX_HISTORY]

    def _publish_change(self, resource: Resource, change: Change) -> None:
        spec = (change.after or change.before or {}).get("spec", {})
        if resource.plural == "pods" and spec.get("nodeName", name_node(REAL_NODE)) != name_node(REAL_NODE):
            change = RemotePodChange(change.version, change.before, change.after)
        super()._publish_change(resource, change)
