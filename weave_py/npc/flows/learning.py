"""Derives NetworkPolicies that allow the observed flows of a namespace, and as little else as possible. Sans-IO.

Each workload gets one policy for both directions. Peers share a rule only if their ports are equal, since a rule allows
each of its peers each of its ports. Wherever a policy has to allow more than was observed, it gets a warning.
"""

import json
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from hashlib import blake2b
from ipaddress import ip_network
from typing import Any, NamedTuple

from weave_py.npc.flows.records import ALIAS, OTHER_PORTS, EndpointKind, FlowEndpoint, FlowRecord
from weave_py.npc.model.annotations import AUDIT, EGRESS_NAMES
from weave_py.npc.model.objects import NAMESPACE_LABEL
from weave_py.npc.model.traffic import PortRange, Protocol

LEARNED = "weave.works/learned"
_WORLD = {4: "0.0.0.0/0", 6: "::/0"}
_SECTIONS = {"ingress": "from", "egress": "to"}
_MAX_NAME = 63
# Words and networks need no quotes in YAML.
_PLAIN = re.compile(r"[A-Za-z][A-Za-z0-9_./-]*|[0-9a-f][0-9a-f.:]*/[0-9]+")
_KEYWORDS = ("y", "n", "yes", "no", "on", "off", "true", "false", "null")

Labels = tuple[tuple[str, str], ...]


class LearnedPolicy(NamedTuple):
    document: dict[str, Any]
    warnings: list[str]


class _Peer(NamedTuple):
    """Either a network, or the pods with these labels in a namespace."""

    network: str = ""
    namespace: str = ""
    labels: Labels = ()


def learn_policies(
    namespace: str, records: Iterable[FlowRecord], present: Collection[FlowEndpoint], enforced: Collection[str] = ()
) -> list[LearnedPolicy]:
    """Denied flows are ignored. `present` are the workloads of this and the peers' namespaces that have pods now.

    `enforced` are the names of the namespace's enforced policies.
    """
    flows: defaultdict[tuple[Labels, str], list[FlowRecord]] = defaultdict(list)
    workloads = set(present)
    for record in (record for record in records if not record.key.denied):
        for section, own in (("egress", record.key.source), ("ingress", record.key.destination)):
            if own.kind is EndpointKind.WORKLOAD:
                workloads.add(own)
                if own.namespace == namespace:
                    flows[own.labels, section].append(record)
    # Workloads with equal labels share a policy, since no selector can tell them apart.
    subjects = {end.labels: end for end in sorted(workloads, reverse=True) if end.namespace == namespace}
    names = [_name_policy(subject) for subject in subjects.values()]
    overlaps = _OverlapIndex(workloads)
    policies = []
    for name, subject in sorted(zip(names, subjects.values(), strict=True)):
        if names.count(name) > 1:
            name += "-" + blake2b(repr(subject.labels).encode(), digest_size=3).hexdigest()
        sections = {section: flows[subject.labels, section] for section in _SECTIONS}
        warnings = list(dict.fromkeys(_list_warnings(subject, sections, overlaps)))
        if name in enforced:
            warnings.append(f"{name} is enforced now, and no longer will be if you apply this with {AUDIT}")
        policies.append(LearnedPolicy(_make_policy(name, subject, sections), warnings))
    return policies


def _name_policy(workload: FlowEndpoint) -> str:
    return f"learned-{re.sub('[^a-z0-9]+', '-', workload.name.lower()).strip('-')}"[:_MAX_NAME].rstrip("-")


def _make_policy(name: str, subject: FlowEndpoint, sections: dict[str, list[FlowRecord]]) -> dict[str, Any]:
    spec: dict[str, Any] = {"podSelector": _make_selector(subject.labels), "policyTypes": ["Ingress", "Egress"]}
    for section, records in sections.items():
        if records:
            spec[section] = _make_rules(section, subject.namespace, records)
    marks = {"labels": {LEARNED: "true"}, "annotations": {AUDIT: "true"}}
    metadata = {"name": name, "namespace": subject.namespace, **marks}
    return {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec}


def _make_rules(section: str, namespace: str, records: list[FlowRecord]) -> list[dict[str, Any]]:
    by_peer: defaultdict[_Peer, list[FlowRecord]] = defaultdict(list)
    for record in records:
        by_peer[_make_peer(_find_peer(section, record), record.key.version)].append(record)
    by_ports: defaultdict[tuple[PortRange, ...], list[_Peer]] = defaultdict(list)
    for peer in sorted(by_peer):
        by_ports[_list_ports(by_peer[peer])].append(peer)
    return [
        {_SECTIONS[section]: [_format_peer(peer, namespace) for peer in peers]}
        | ({"ports": list(map(_format_ports, ports))} if ports else {})
        for ports, peers in sorted(by_ports.items())
    ]


def _find_peer(section: str, record: FlowRecord) -> FlowEndpoint:
    return record.key.source if section == "ingress" else record.key.destination


def _make_peer(endpoint: FlowEndpoint, version: int) -> _Peer:
    if endpoint.kind is EndpointKind.WORKLOAD:
        return _Peer("", endpoint.namespace, endpoint.labels)
    if endpoint.kind is EndpointKind.CLUSTER:
        return _Peer(dict(endpoint.labels)[ALIAS])
    return _Peer(str(ip_network(endpoint.address)) if endpoint.address else _WORLD[version])


def _needs_all_ports(record: FlowRecord) -> bool:
    return record.key.protocol not in tuple(Protocol)


def _list_ports(records: list[FlowRecord]) -> tuple[PortRange, ...]:
    """The observed ports without those within a range; none if only a rule without ports can allow the flows."""
    if any(map(_needs_all_ports, records)):
        return ()
    # No policy can name port 0, and no server listens there.
    ports = {
        PortRange(Protocol(one.key.protocol), max(1, one.lowest_port), max(1, one.highest_port)) for one in records
    }
    ranges = [span for span in ports if span.first < span.last]

    def is_covered(port: PortRange) -> bool:
        others = (span for span in ranges if span != port and span.protocol == port.protocol)
        return any(span.first <= port.first and port.last <= span.last for span in others)

    return tuple(sorted(port for port in ports if not is_covered(port)))


def _make_selector(labels: Labels) -> dict[str, Any]:
    return {"matchLabels": dict(labels)} if labels else {}


def _format_peer(peer: _Peer, namespace: str) -> dict[str, Any]:
    if peer.network:
        return {"ipBlock": {"cidr": peer.network}}
    pods = {"podSelector": _make_selector(peer.labels)}
    if peer.namespace == namespace:
        return pods
    return {"namespaceSelector": {"matchLabels": {NAMESPACE_LABEL: peer.namespace}}, **pods}


def _format_ports(ports: PortRange) -> dict[str, Any]:
    end = {"endPort": ports.last} if ports.last > ports.first else {}
    return {"protocol": ports.protocol.name, "port": ports.first, **end}


# --- warnings ---


class _OverlapIndex:
    """Finds the other workloads that a workload's labels select."""

    def __init__(self, workloads: Iterable[FlowEndpoint]) -> None:
        self._with_label: defaultdict[tuple[str, tuple[str, str] | None], set[FlowEndpoint]] = defaultdict(set)
        for workload in workloads:
            for label in (None, *workload.labels):
                self._with_label[workload.namespace, label].add(workload)

    def describe_overlap(self, workload: FlowEndpoint) -> Iterator[str]:
        candidates = (self._with_label[workload.namespace, label] for label in workload.labels or (None,))
        others = sorted({other.name for other in set.intersection(*candidates) - {workload}})
        if not workload.labels:
            yield f"{workload} has no lasting labels, so its selector matches every pod of {workload.namespace}"
        elif others:
            yield f"the labels of {workload} also select {_list_briefly(others)}: give it a label of its own"


def _list_briefly(names: list[str]) -> str:
    return ", ".join(names[:5]) + (f" and {len(names) - 5} more" if len(names) > 5 else "")


def _list_warnings(
    subject: FlowEndpoint, sections: dict[str, list[FlowRecord]], overlaps: _OverlapIndex
) -> Iterator[str]:
    yield from overlaps.describe_overlap(subject)
    if not any(sections.values()):
        yield f"no flow of {subject} was observed, so this policy allows nothing"
    for section, records in sections.items():
        for record in records:
            peer, port = _find_peer(section, record), record.describe_port()
            flow = f"{section} {_SECTIONS[section]} {peer}"
            if _needs_all_ports(record):
                yield f"{flow} is allowed on all ports, since only such a rule allows {port}"
            elif record.key.port == OTHER_PORTS:
                yield f"{flow} used many ports, as a scan does: all of {port} is allowed"
            if peer.kind is EndpointKind.WORKLOAD:
                yield from overlaps.describe_overlap(peer)
            elif peer.kind is EndpointKind.WORLD:
                yield f"{section} had too many outside peers to list: {port} is allowed for all addresses"
            elif peer.kind is EndpointKind.CLUSTER:
                yield f"{flow} is allowed for all pods of that cluster, since no selector reaches there"
            elif peer.kind is EndpointKind.NODE:
                yield f"{flow} is a host-network pod, the node, or NAT by the node: other nodes are not allowed"
    outside = (record for record in sections["egress"] if record.key.destination.kind is EndpointKind.ADDRESS)
    if names := sorted({record.dns_names[0] for record in outside if record.dns_names}):
        yield f"egress to {_list_briefly(names)} is allowed by addresses, which may change: consider {EGRESS_NAMES}"


# --- output ---


def _format_scalar(value: str | int) -> str:
    """Quote every string that a YAML parser could take for something else, such as `1e3`, `y` and `null`."""
    is_plain = isinstance(value, str) and _PLAIN.fullmatch(value) and value.lower() not in _KEYWORDS
    return str(value) if is_plain else json.dumps(value)


def _format_yaml(fields: dict[str, Any], indent: str = "") -> Iterator[str]:
    """Yield the lines of an object in block style. PyYAML would take many seconds for a large namespace."""
    for name, value in fields.items():
        key = f"{indent}{_format_scalar(name)}:"
        if isinstance(value, str | int) or not value:
            yield f"{key} {_format_scalar(value)}"
            continue
        yield key
        if isinstance(value, dict):
            yield from _format_yaml(value, f"{indent}  ")
            continue
        for item in value:
            first, *rest = _format_yaml(item, f"{indent}  ") if isinstance(item, dict) else [_format_scalar(item)]
            yield from (f"{indent}- {first.lstrip()}", *rest)


def format_policies(policies: Iterable[LearnedPolicy]) -> str:
    """YAML documents, each with its warnings as comments."""
    return "".join(
        "---\n"
        + "".join(f"# Warning: {warning}.\n" for warning in policy.warnings)
        + "".join(f"{line}\n" for line in _format_yaml(policy.document))
        for policy in policies
    )
