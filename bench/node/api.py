"""The cluster's objects in the stand-in API server. Pods and Nodes are copies of those that a real server has sent."""

import json
from collections.abc import Iterable

from bench.machine import ROOT
from bench.node.layout import Pod, locate_node, name_node
from tests.weave_py.shared.kube_api.objects import Change, Objects
from weave_py.shared.kube_api.resource import POD_ADDRESSES, Object

_VECTORS = ROOT / "tests/vectors/kube-api"
_NODE = json.loads((_VECTORS / "06-nodes-list.json").read_text())["response"]["body"]["items"][0]
BOOT_ID = _NODE["status"]["nodeInfo"]["bootID"]
PODS_IN_MESH = {POD_ADDRESSES: json.dumps({"boot": BOOT_ID, "mesh": True})}
_EVENTS = json.loads((_VECTORS / "43-watch-pods-from-rv.json").read_text())["lines"]
# The states of one pod, from its creation to the last one before its removal.
_POD_STATES = [event["object"] for _, event in _EVENTS if event["object"]["metadata"].get("name") == "p1"][:-1]
# They are grouped by what happens in between: CNI ADD follows SCHEDULED, and CNI DEL follows TERMINATING.
SCHEDULED, STARTED, TERMINATING, ENDED = (0, 1, 2), (3, 4), (5, 6), (7, 8)
RUNNING = STARTED[-1:]
_MAX_HISTORY = 100_000


class ClusterObjects(Objects):
    """Stores documents without checking or copying them, so that they share their unchanged parts."""

    def add_team(self, team: int) -> None:
        """Add a namespace whose pods admit only each other."""
        spec: Object = {"podSelector": {}, "ingress": [{"from": [{"podSelector": {}}]}]}
        self.put("networkpolicies", {"metadata": {"namespace": f"team-{team}", "name": "own"}, "spec": spec})

    def write_node(self, number: int, annotations: dict[str, str], *, is_ready: bool = True) -> None:
        name = name_node(number)
        annotations = _NODE["metadata"]["annotations"] | annotations
        labels = _NODE["metadata"]["labels"] | {"kubernetes.io/hostname": name}
        metadata = _NODE["metadata"] | {"name": name, "uid": name, "labels": labels, "annotations": annotations}
        status = _NODE["status"] | {"addresses": [{"type": "InternalIP", "address": locate_node(number)}]}
        if not is_ready:
            status["conditions"] = [{"type": "Ready", "status": "False"}]
        self._write_document("nodes", {"metadata": metadata, "spec": {}, "status": status})

    def write_pod(self, pod: Pod, states: Iterable[int]) -> None:
        host, addresses = locate_node(pod.node), [{"ip": str(address)} for address in pod.addresses]
        for state in (_POD_STATES[index] for index in states):
            metadata = state["metadata"] | {"name": pod.name, "namespace": pod.namespace, "uid": pod.uid}
            spec, status = dict(state["spec"]), dict(state["status"])
            if "nodeName" in spec:
                spec["nodeName"] = name_node(pod.node)
            if "hostIP" in status:
                status |= {"hostIP": host, "hostIPs": [{"ip": host}]}
            if "podIP" in status:
                status |= {"podIP": addresses[0]["ip"], "podIPs": addresses}
            self._write_document("pods", {"metadata": metadata, "spec": spec, "status": status})

    def _write_document(self, plural: str, document: Object) -> None:
        resource, metadata = self.resource(plural), document["metadata"]
        key, stored = (metadata.get("namespace", ""), metadata["name"]), self._stored[resource]
        self._version += 1
        metadata["resourceVersion"] = str(self._version)
        before, stored[key] = stored.get(key), document
        self._publish_change(resource, Change(self._version, before, document))
        del self._history[resource][:-_MAX_HISTORY]
