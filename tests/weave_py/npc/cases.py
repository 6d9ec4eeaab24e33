"""The table of cases, and its objects in the form of the API.

A case starts from a fixture; each step applies and deletes objects, then probes.
"""

import json
from collections.abc import Iterator
from ipaddress import ip_address
from itertools import count
from typing import Any

from tests.vectors import ROOT
from tests.weave_py.npc.models import apply_object, delete_object
from weave_py.npc.model.cluster import Model
from weave_py.npc.model.traffic import Protocol
from weave_py.npc.model.verdict import ICMP, ICMP6, Connection

Document = dict[str, Any]

_TABLE = json.loads((ROOT / "npc" / "cases.json").read_text())
FIXTURES: dict[str, Document] = _TABLE["fixtures"]
CASES: list[Document] = _TABLE["cases"]
# A machine outside of the cluster.
OUTSIDE6 = "ext:2001:db8::9"
# Where the server of most cases listens, the pod shop/db.
PORT = 5432


class Cluster:
    """A case's cluster: feeds a model as an API server would."""

    def __init__(self, case: Document, model: Model) -> None:
        self.model = model
        self._created = count()
        fixture = _TABLE["fixtures"][case["fixture"]]
        self._nodes = {name: node["ips"] for name, node in fixture["nodes"].items()}
        for name, addresses in self._nodes.items():
            listed = [{"type": "InternalIP", "address": address} for address in addresses]
            apply_object(model, "Node", {"metadata": {"name": name}, "status": {"addresses": listed}})
        self._pods: dict[str, list[str]] = {}
        for name, namespace in {**fixture["namespaces"], **case.get("extra_namespaces", {})}.items():
            self.apply("Namespace", {"name": name, "labels": namespace["labels"]})
        for pod in (*fixture["pods"], *case.get("extra_pods", ())):
            self.apply("Pod", pod)
        for policy in case["policies"]:
            self.apply("NetworkPolicy", policy)

    def steps(self, case: Document) -> Iterator[list[Document]]:
        """The probes of the start and then of each step, once its changes are made."""
        # An ipBlock has one address family, so its cases hold only for that family.
        both = "ipBlock" not in json.dumps(case)
        yield in_both_families(case["probes"]) if both else case["probes"]
        for step in case.get("steps", ()):
            for change in step["ops"]:
                if change["op"] == "apply":
                    self.apply(change["kind"], change["object"])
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
        apply_object(self.model, kind, document)

    def delete(self, kind: str, namespace: str, name: str) -> None:
        """An object is gone; with a namespace goes what is in it, as the API server has it."""
        if kind == "Namespace":
            for pod in list(self.model.pods_in.get(name, ())):
                delete_object(self.model, "Pod", pod[1], name)
            for policy in [each for each in self.model.policies if each[0] == name]:
                delete_object(self.model, "NetworkPolicy", policy[1], name)
        delete_object(self.model, kind, name, namespace)

    def connection(self, probe: Document) -> Connection:
        """What a probe sends first."""
        protocol = probe["protocol"]
        family = probe["family"]
        number = {"ICMP": ICMP if family == 4 else ICMP6}.get(protocol) or Protocol[protocol]
        return Connection(
            self.address(probe["src"], family), self.address(probe["dst"], family), number, probe.get("port") or 0
        )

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
