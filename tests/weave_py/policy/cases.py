"""The table of cases, and its objects in the form of the API.

A case starts from a fixture; each step applies and deletes objects, then probes.
"""

import json
from collections.abc import Iterator
from ipaddress import ip_address, ip_network
from itertools import count
from typing import Any

from tests.vectors import ROOT
from tests.weave_py.policy.models import apply_object, delete_object
from tests.weave_py.policy.names.packets import respond
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.traffic import Protocol
from weave_py.policy.model.verdict import ICMP, ICMP6, PolicyConnection
from weave_py.policy.names.addresses import LearnedAddresses
from weave_py.policy.names.patterns import make_set_name
from weave_py.policy.names.responses import parse_response
from weave_py.shared.kube_api.resource import BRIDGE_ADDRESSES

Document = dict[str, Any]

_TABLE = json.loads((ROOT / "npc" / "cases.json").read_text())
FIXTURES: dict[str, Document] = _TABLE["fixtures"]
CASES: list[Document] = _TABLE["cases"]
_CLUSTER_TABLE = json.loads((ROOT / "npc" / "cluster-cases.json").read_text())
# These cases have fixtures of their own, whose nodes have labels.
CLUSTER_CASES: list[Document] = [
    {**case, "fixture": _CLUSTER_TABLE["fixtures"][case["fixture"]]} for case in _CLUSTER_TABLE["cases"]
]
_BRIDGE_NETWORKS = (ip_network("10.32.0.0/12"), ip_network("fd00:32::/32"))
# A machine outside of the cluster.
OUTSIDE6 = "ext:2001:db8::9"
# Where the server of most cases listens, the pod shop/db.
PORT = 5432


class Cluster:
    """A case's cluster: feeds a model as an API server would."""

    def __init__(self, case: Document, model: Model) -> None:
        self.model = model
        self._created = count()
        fixture = FIXTURES[case["fixture"]] if isinstance(case["fixture"], str) else case["fixture"]
        self._nodes = {name: node["ips"] for name, node in fixture["nodes"].items()}
        for name, node in fixture["nodes"].items():
            self.apply("Node", {"name": name, **node})
        self._pods: dict[str, list[str]] = {}
        for name, namespace in {**fixture["namespaces"], **case.get("extra_namespaces", {})}.items():
            self.apply("Namespace", {"name": name, "labels": namespace["labels"]})
        for pod in (*fixture["pods"], *case.get("extra_pods", ())):
            self.apply("Pod", pod)
        for policy in case["policies"]:
            self.apply(policy.get("kind", "NetworkPolicy"), policy)

    def steps(self, case: Document) -> Iterator[list[Document]]:
        """The probes of the start and then of each step, once its changes are made."""
        # Addresses have one family, so cases with such peers hold only for the family of each probe.
        text = json.dumps({**case, "fixture": None})
        both = not any(peer in text for peer in ("ipBlock", '"networks":', '"nodes":', '"domainNames":'))
        yield in_both_families(case["probes"]) if both else case["probes"]
        for step in case.get("steps", ()):
            for change in step["ops"]:
                if change["op"] == "apply":
                    self.apply(change["kind"], change["object"])
                elif change["op"] == "answer":
                    self._learn_answer(change)
                else:
                    self.delete(change["kind"], change.get("namespace", ""), change["name"])
            yield in_both_families(step["probes"]) if both else step["probes"]

    def apply(self, kind: str, document: Document) -> None:
        """An object in the table's form."""
        if kind == "Pod":
            self._pods[f"{document['namespace']}/{document['name']}"] = document["ips"]
            document = api_pod(document, f"{next(self._created):010}")
        elif kind == "Namespace":
            document = {"metadata": document}
        elif kind == "Node":
            document = api_node(document)
        apply_object(self.model, kind, document)

    def _learn_answer(self, answer: Document) -> None:
        """Pass a response through the learner's parser and table. Which servers are trusted is the kernel's part."""
        patterns = self.model.name_patterns_of(self.model.pods[tuple(answer["pod"].split("/"))])
        sets = {make_set_name(pattern, size): pattern for pattern in patterns for size in (4, 16)}
        addresses = LearnedAddresses(300)
        for name in sets:
            addresses.add_set(name, (), 0)
        records = [
            f"{each['name']}. 0 {each['type']} {each['value']}{'.' * (each['type'] == 'CNAME')}"
            for each in answer["records"]
        ]
        if answer["server"] == "cluster" and (resolution := parse_response(respond(answer["question"], *records))):
            addresses.learn(resolution, 0)
        learned = dict(self.model.learned)
        for name, pattern in sets.items():
            learned[pattern] = learned.get(pattern, frozenset()).union(addresses.list_addresses(name))
        self.model.learned = learned

    def delete(self, kind: str, namespace: str, name: str) -> None:
        """An object is gone; with a namespace goes what is in it, as the API server has it."""
        if kind == "Namespace":
            for pod in list(self.model.pods_in.get(name, ())):
                delete_object(self.model, "Pod", pod[1], name)
            for policy in [each for each in self.model.policies if each[0] == name]:
                delete_object(self.model, "NetworkPolicy", policy[1], name)
        delete_object(self.model, kind, name, namespace)

    def connection(self, probe: Document) -> PolicyConnection:
        """What a probe sends first."""
        protocol = probe["protocol"]
        family = probe["family"]
        number = {"ICMP": ICMP if family == 4 else ICMP6}.get(protocol) or Protocol[protocol]
        source, destination = self.address(probe["src"], family), self.address(probe["dst"], family)
        loopback = source == destination and "via" not in probe
        return PolicyConnection(source, destination, number, probe.get("port") or 0, loopback=loopback)

    def address(self, name: str, family: int) -> bytes:
        """The address of `ns/pod`, `node:NAME` or `ext:ADDRESS`, in network order."""
        if name.startswith("ext:"):
            return ip_address(name.removeprefix("ext:")).packed
        listed = self._nodes[name.removeprefix("node:")] if name.startswith("node:") else self._pods[name]
        return next(ip.packed for ip in map(ip_address, listed) if ip.version == family)


def in_both_families(probes: list[Document]) -> list[Document]:
    """The probes, and each of IPv4 over IPv6 as well: a policy that names no addresses holds for both."""
    found = list(probes)
    for probe in probes:
        if probe["family"] == 4:
            ends = {end: OUTSIDE6 if probe[end].startswith("ext:") else probe[end] for end in ("src", "dst")}
            other = {**probe, **ends, "family": 6}
            if other not in found:
                found.append(other)
    return found


def api_node(document: Document) -> Document:
    """A Node object. One with labels has its bridge addresses in the annotation instead of the status, as real ones."""
    on_bridge = [text for text in document["ips"] if any(ip_address(text) in net for net in _BRIDGE_NETWORKS)]
    on_bridge = on_bridge if "labels" in document else []
    listed = [{"type": "InternalIP", "address": text} for text in document["ips"] if text not in on_bridge]
    metadata = {"name": document["name"], "labels": document.get("labels")}
    metadata["annotations"] = {BRIDGE_ADDRESSES: ",".join(on_bridge)}
    return {"metadata": metadata, "status": {"addresses": listed}}


def api_pod(document: Document, created: str) -> Document:
    """A Pod object of a pod in the table's form."""
    name = document["name"]
    return {
        "metadata": {
            "namespace": document["namespace"],
            "name": name,
            "uid": f"uid of {name}",
            "creationTimestamp": created,
            "labels": document["labels"],
        },
        "spec": {
            "nodeName": document["node"],
            "hostNetwork": document["hostNetwork"],
            "containers": [{"ports": document["ports"]}],
        },
        "status": {"phase": document["phase"], "podIPs": [{"ip": address} for address in document["ips"]]},
    }


def policy(name: str, peers: Document, target: Document | None = None) -> Document:
    """A NetworkPolicy object: peers of the same namespace reach the server's port."""
    ports = [{"protocol": protocol, "port": PORT} for protocol in ("TCP", "UDP")]
    rule = {"from": [{"podSelector": peers}], "ports": ports}
    spec = {"podSelector": target or {"matchLabels": {"app": "db"}}, "policyTypes": ["Ingress"], "ingress": [rule]}
    return {"metadata": {"name": name, "namespace": "shop"}, "spec": spec}
