"""A synthetic cluster for the network policy benchmarks: Kubernetes API objects, with policies of every kind."""

from collections.abc import Iterator
from random import Random
from typing import Any

Document = dict[str, Any]

# The ports of each cluster rule: none, `PROBED_PORT`, or this many others.
PORT_SHAPES, PROBED_PORT = ("none", "same", "3", "5", "10", "25"), 22_505
NODE = "node-0"
_APPS = 10
_TIERS = ("ui", "logic", "data")


def namespaces(count: int) -> Iterator[Document]:
    """Yield namespaces that are labelled with their name and one of five teams."""
    for number in range(count):
        name = f"ns-{number:03}"
        labels = {"kubernetes.io/metadata.name": name, "team": f"team-{number % 5}"}
        yield {"metadata": {"name": name, "uid": f"namespace-{number}", "labels": labels}}


def pods(count: int, namespaces: int, local: int) -> Iterator[Document]:
    """Yield dual-stack pods, spread evenly over the namespaces. The first `local` of them are on our node."""
    for number in range(count):
        yield pod(number, namespaces, NODE if number < local else f"node-{1 + number % 99}")


def pod(number: int, namespaces: int, node: str, **labels: str) -> Document:
    """Return the pod with this number. `labels` override its default labels."""
    app = number // namespaces % _APPS
    namespace = f"ns-{number % namespaces:03}"
    metadata = {
        "name": f"app-{app}-{number:05}",
        "namespace": namespace,
        "uid": f"8b1d2c3e-0000-4000-8000-{number:012}",
        "resourceVersion": str(100_000 + number),
        "creationTimestamp": "2026-11-25T15:00:00Z",
        "labels": {"app": f"app-{app}", "tier": _TIERS[number % 3], "pod-template-hash": f"{app:03}{namespace}"}
        | labels,
    }
    containers = [{"name": "main", "ports": [{"name": "http", "containerPort": 8000 + app, "protocol": "TCP"}]}]
    addresses = (f"10.{32 + (number >> 16)}.{number >> 8 & 255}.{number & 255}", f"fd00:32::{number:x}")
    return {
        "metadata": metadata,
        "spec": {"nodeName": node, "containers": containers},
        "status": {"phase": "Running", "podIP": addresses[0], "podIPs": [{"ip": address} for address in addresses]},
    }


def policies(count: int, namespaces: int) -> Iterator[Document]:
    """Yield policies, spread evenly over the namespaces, so that each namespace has all kinds."""
    for number in range(count):
        yield policy(number, namespaces, number // namespaces)


def policy(number: int, namespaces: int, kind: int) -> Document:
    """Return the policy with this number. `kind` selects its spec."""
    metadata = {"name": f"policy-{number // namespaces}", "namespace": f"ns-{number % namespaces:03}"}
    return {"metadata": metadata, "spec": _build_spec(kind, number % namespaces)}


def _build_spec(kind: int, namespace: int) -> Document:
    def app(number: int) -> Document:
        return {"matchLabels": {"app": f"app-{number % _APPS}"}}

    team = {"matchLabels": {"team": f"team-{namespace % 5}"}}
    ports: list[Document] = [{"port": 8000 + kind}, {"port": 9000, "endPort": 9100}, {"protocol": "UDP", "port": 53}]
    specs: list[Document] = [
        {"podSelector": {}, "policyTypes": ["Ingress"]},
        {"podSelector": app(kind), "ingress": [{"from": [{"podSelector": app(kind + 1)}], "ports": ports}]},
        {"podSelector": {}, "ingress": [{"from": [{"namespaceSelector": team, "podSelector": app(kind)}]}]},
        {"podSelector": app(0), "ingress": [{"from": [{"namespaceSelector": team}], "ports": [{"port": "http"}]}]},
        {
            "podSelector": {},
            "egress": [
                {
                    "to": [
                        {
                            "ipBlock": {
                                "cidr": "0.0.0.0/0",
                                "except": ["10.0.0.0/8", f"172.{16 + namespace % 16}.0.0/16"],
                            }
                        }
                    ]
                },
                {"to": [{"podSelector": {}}]},
            ],
            "policyTypes": ["Egress"],
        },
        {"podSelector": app(0), "egress": [{"to": [{"podSelector": app(kind)}], "ports": [{"port": "http"}]}]},
    ]
    return specs[kind % len(specs)]


def nodes(count: int) -> Iterator[Document]:
    """Yield nodes, of which every tenth belongs to the control plane."""
    for number in range(count):
        labels = {"role": "worker" if number % 10 else "control"}
        addresses = [{"type": "InternalIP", "address": f"192.168.{number >> 8}.{number & 255}"}]
        yield {"metadata": {"name": f"node-{number}", "labels": labels}, "status": {"addresses": addresses}}


def cluster_policy(number: int, namespaces: int, revision: int = 0, ports: str = "") -> Document:
    """Return a ClusterNetworkPolicy of 25 rules, all of which differ between revisions.

    Half of the policies select every pod, and the others a fifth. Every fifth is in the Baseline tier.
    """
    subject = {"matchLabels": {"team": f"team-{number // 2 % 5}"}} if number % 2 else {}
    rules = [_build_cluster_rule(number * 25 + index + revision, namespaces, index >= 13) for index in range(25)]
    for index, rule in enumerate(rules if ports else ()):
        _replace_ports(rule, number * 25 + index + revision, namespaces, ports)
    spec = {
        "tier": "Admin" if number % 5 else "Baseline",
        "priority": (number + revision) % 1000,
        "subject": {"namespaces": subject},
        "ingress": rules[:13],
        "egress": rules[13:],
    }
    return {"metadata": {"name": f"cluster-{number}"}, "spec": spec}


def _replace_ports(rule: Document, number: int, namespaces: int, ports: str) -> None:
    """Give a rule one of the `PORT_SHAPES`. It still does not match the measured packets."""
    numbers = [PROBED_PORT]
    if ports.isdigit():
        numbers = Random(number).sample(range(10_000, 35_000, 2), int(ports))
    else:
        label = {"kubernetes.io/metadata.name": f"ns-{namespaces // 2 + number % 50:03}"}
        rule["to" if "to" in rule else "from"] = [{"namespaces": {"matchLabels": label}}]
    rule["protocols"] = [{"udp": {"destinationPort": {"number": port}}} for port in numbers]
    if ports == "none":
        del rule["protocols"]


def _build_cluster_rule(number: int, namespaces: int, is_egress: bool) -> Document:
    team = {"matchLabels": {"team": f"team-{number // 7 % 5}"}}
    peers: list[Document] = [
        {"namespaces": {"matchLabels": {"kubernetes.io/metadata.name": f"ns-{number // 3 % namespaces:03}"}}},
        {"namespaces": team},
        {"pods": {"namespaceSelector": team, "podSelector": {"matchLabels": {"app": f"app-{number // 35 % _APPS}"}}}},
    ]
    if is_egress:
        peers += [
            {"networks": [f"172.{16 + (number >> 8) % 16}.{number & 255}.0/24", f"2001:db8:{number:x}::/48"]},
            {"nodes": {"matchLabels": {"role": "control"}}},
        ]
    port = 10_000 + 10 * (number % 5000)
    protocols: list[list[Document]] = [
        [{"tcp": {"destinationPort": {"number": port}}}],
        [{"tcp": {"destinationPort": {"range": {"start": port, "end": port + 9}}}}],
        [{"udp": {"destinationPort": {"number": port}}}],
        [{name: {"destinationPort": {"number": port}}} for name in ("tcp", "udp")],
    ]
    return {
        "action": ("Accept", "Deny", "Accept", "Deny", "Accept", "Deny", "Pass")[number % 7],
        "to" if is_egress else "from": [peers[number % len(peers)]],
        "protocols": protocols[number % len(protocols)],
    }
