"""Builds ClusterNetworkPolicy objects."""

from typing import Any

Document = dict[str, Any]

ALL_NODES: Document = {"nodes": {}}
EVERYWHERE: Document = {"networks": ["0.0.0.0/0", "::/0"]}


def namespace(name: str) -> Document:
    """A subject or peer: all pods of a namespace."""
    return {"namespaces": {"matchLabels": {"kubernetes.io/metadata.name": name}}}


def tcp(port: int) -> Document:
    return {"tcp": {"destinationPort": {"number": port}}}


def ingress(action: str, *peers: Document, **fields: Any) -> Document:
    return {"action": action, "from": list(peers), **fields}


def egress(action: str, *peers: Document, **fields: Any) -> Document:
    return {"action": action, "to": list(peers), **fields}


def cluster_policy(name: str, *rules: Document, annotations: Document | None = None, **spec: Any) -> Document:
    """An Admin policy for the namespace `shop`, unless `spec` says otherwise."""
    sections = {
        "ingress": [rule for rule in rules if "to" not in rule],
        "egress": [rule for rule in rules if "to" in rule],
    }
    return {
        "kind": "ClusterNetworkPolicy",
        "metadata": {"name": name, "annotations": annotations or {}},
        "spec": {"tier": "Admin", "priority": 10, "subject": namespace("shop"), **sections, **spec},
    }
