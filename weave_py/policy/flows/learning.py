"""Derives NetworkPolicies that allow the observed flows of a namespace, and as little else as possible. Sans-IO.

Each workload gets one policy for both directions. Peers share a rule only if their ports are equal, since a rule allows
each of its peers each of its ports. Wherever a policy has to allow more than was observed, it gets a warning.
A default deny isolates the pods that none of them selects, among them those that have no labels to be selected by.
"""

import json
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from hashlib import blake2b
from ipaddress import ip_address, ip_network
from typing import Any, NamedTuple

from weave_py.policy.flows.records import ALIAS, OTHER_PORTS, EndpointKind, FlowEndpoint, FlowRecord
from weave_py.policy.flows.selectors import Controllers, choose_selector
from weave_py.policy.flows.workloads import MAX_NAME_PREFIX
from weave_py.policy.model.annotations import AUDIT, EGRESS_NAMES
from weave_py.policy.model.hosts import HOSTS
from weave_py.policy.model.objects import NAMESPACE_LABEL
from weave_py.policy.model.ranges import Network
from weave_py.policy.model.selector import EVERYTHING, Selector
from weave_py.policy.model.traffic import PortRange, Protocol

LEARNED = "weave.works/learned"
# kubectl changes objects in the order of their names, so this one is enforced after those that allow the flows.
_DEFAULT_DENY = "learned.default-deny"
_WORLD = {4: "0.0.0.0/0", 6: "::/0"}
_SECTIONS = {"ingress": "from", "egress": "to"}
_MAX_NAME = 63
# Words and networks need no quotes in YAML.
_PLAIN = re.compile(r"[A-Za-z][A-Za-z0-9_./-]*|[0-9a-f][0-9a-f.:]*/[0-9]+")
_KEYWORDS = ("y", "n", "yes", "no", "on", "off", "true", "false", "null")


class LearnedPolicy(NamedTuple):
    document: dict[str, Any]
    warnings: list[str]


class _Peer(NamedTuple):
    """Either a network, or the selected pods of a namespace."""

    network: str = ""
    namespace: str = ""
    pods: Selector = EVERYTHING


class _Selectors:
    """The selector of each workload that has one, and what else it selects."""

    def __init__(
        self, workloads: Collection[FlowEndpoint], present: Iterable[FlowEndpoint], controllers: Controllers
    ) -> None:
        self._present = set(present)
        self.chosen = {one: its for one in workloads if (its := choose_selector(one, controllers).selector)}
        self._with_label: defaultdict[tuple[str, tuple[str, str] | None], set[FlowEndpoint]] = defaultdict(set)
        self._warnings: dict[tuple[str, Selector], list[str]] = {}
        for workload in self.chosen:
            for label in (None, *workload.labels):
                self._with_label[workload.namespace, label].add(workload)

    def __getitem__(self, workload: FlowEndpoint) -> Selector:
        return self.chosen[workload]

    def list_warnings(self, workload: FlowEndpoint) -> list[str]:
        if (key := (workload.namespace, self[workload])) not in self._warnings:
            self._warnings[key] = list(self._describe_selector(workload))
        return self._warnings[key]

    def _describe_selector(self, workload: FlowEndpoint) -> Iterator[str]:
        selector = self[workload]
        candidates = self._with_label[workload.namespace, selector.required_label()]
        selected = [other for other in candidates if selector.matches(dict(other.labels))]
        if others := sorted({one.name for one in selected if (one.name, self[one]) != (workload.name, selector)}):
            yield f"the labels of {workload} also select {_list_briefly(others)}: give it a label of its own"
            return
        variants = [set(one.labels) for one in selected if one in self._present]
        if keys := sorted({key for labels in variants for key, _ in labels ^ variants[0]}):
            yield f"the pods of {workload} differ in {_list_briefly(keys)}, but each is allowed the flows of all"


def learn_policies(
    namespace: str,
    records: Iterable[FlowRecord],
    present: Collection[FlowEndpoint],
    enforced: Collection[str] = (),
    controllers: Controllers | None = None,
    pod_networks: Collection[Network] = (),
) -> list[LearnedPolicy]:
    """Return the policies that allow a namespace's recorded flows.

    Denied flows are ignored. `present` are the workloads of this and the peers' namespaces that have pods now.

    `enforced` are the names of the namespace's enforced policies.
    """
    allowed = [record for record in records if not record.key.denied]
    workloads = {*present, *(end for record in allowed for end in record.key[:2] if end.kind is EndpointKind.WORKLOAD)}
    selectors = _Selectors(workloads, present, controllers or {})
    flows: defaultdict[tuple[Selector, str], list[FlowRecord]] = defaultdict(list)
    unselectable = workloads - selectors.chosen.keys()
    for record in (one for one in allowed if unselectable.isdisjoint(one.key[:2])):
        for section, own in (("egress", record.key.source), ("ingress", record.key.destination)):
            if (
                own.kind is EndpointKind.WORKLOAD
                and own.namespace == namespace
                and (namespace, section) != (HOSTS, "egress")
            ):
                flows[selectors[own], section].append(record)
    # The rollouts of a workload share a policy, as do workloads that no selector can distinguish.
    subjects = {selectors[end]: end for end in sorted(selectors.chosen, reverse=True) if end.namespace == namespace}
    names = [_name_policy(subject) for subject in subjects.values()]
    policies = []
    for name, subject in sorted(zip(names, subjects.values(), strict=True)):
        selector = selectors[subject]
        if names.count(name) > 1:
            labels = tuple((one.key, ",".join(one.values)) for one in selector.requirements)
            name += "-" + blake2b(repr(labels).encode(), digest_size=3).hexdigest()
        sections = {section: flows[selector, section] for section in _SECTIONS}
        rules = {section: _make_rules(section, namespace, its, selectors) for section, its in sections.items() if its}
        warnings = [*dict.fromkeys(_list_warnings(subject, sections, selectors)), *_warn_if_enforced(name, enforced)]
        peers = (_find_peer(section, record) for section, its in sections.items() for record in its)
        if unknown := _list_unknown_pods(peers, pod_networks):
            warnings.append(f"the rules for {_list_briefly(unknown)} allow the next pod with that address: remove them")
        policies.append(LearnedPolicy(_make_policy(namespace, name, selector, rules), warnings))
    return policies


def list_doubts(
    records: Iterable[FlowRecord], controllers: Controllers, pod_networks: Collection[Network] = ()
) -> list[str]:
    """Name each workload with allowed flows whose next pods the policies may deny."""
    keys = [record.key for record in records if not record.key.denied]
    ends = {end for key in keys for end in key[:2] if end.kind is EndpointKind.WORKLOAD}
    doubts = sorted({f"{end} {doubt}." for end in ends if (doubt := choose_selector(end, controllers).doubt)})
    # An unknown destination is usual: clients keep trying the address of a pod that has ended.
    if clients := _list_unknown_pods((key.source for key in keys), pod_networks):
        doubts.append(f"The flows from {_list_briefly(clients)} came from unknown pods, which no policy selects.")
    return doubts


def _list_unknown_pods(ends: Iterable[FlowEndpoint], pod_networks: Collection[Network]) -> list[str]:
    addresses = {ip_address(end.address) for end in ends if end.kind is EndpointKind.ADDRESS}
    return sorted(str(one) for one in addresses if any(one in network for network in pod_networks))


def list_unseen_controllers(
    learned: Iterable[LearnedPolicy], controllers: Collection[tuple[str, Selector]]
) -> list[str]:
    """Name the controllers without a `learned` policy, such as a canary or the idle half of a blue-green pair."""
    subjects = [policy.document["spec"]["podSelector"] for policy in learned]
    seen = {name[:MAX_NAME_PREFIX]: name for name, pods in controllers if _format_selector(pods) in subjects}
    return [
        f"The pods of {name} may have been taken for those of {twin}, since pod names keep only {MAX_NAME_PREFIX} "
        f"characters of either: shorten a name, or write a policy for {pods}."
        if (twin := seen.get(name[:MAX_NAME_PREFIX], name)) != name
        else f"No pod of {name} was seen, so its next ones may be denied everything: run it, "
        f"or write a policy for {pods}."
        for name, pods in sorted(controllers)
        if _format_selector(pods) not in subjects
    ]


def make_default_deny(namespace: str, enforced: Collection[str] = ()) -> LearnedPolicy:
    warnings = list(_warn_if_enforced(_DEFAULT_DENY, enforced))
    return LearnedPolicy(_make_policy(namespace, _DEFAULT_DENY, EVERYTHING, {}), warnings)


def _name_policy(workload: FlowEndpoint) -> str:
    return f"learned-{re.sub('[^a-z0-9]+', '-', workload.name.lower()).strip('-')}"[:_MAX_NAME].rstrip("-")


def _make_policy(namespace: str, name: str, pods: Selector, rules: dict[str, Any]) -> dict[str, Any]:
    types = ["Ingress"] if namespace == HOSTS else ["Ingress", "Egress"]
    spec = {"podSelector": _format_selector(pods), "policyTypes": types, **rules}
    marks = {"labels": {LEARNED: "true"}, "annotations": {AUDIT: "true"}}
    metadata = {"name": name, "namespace": namespace, **marks}
    return {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec}


def _make_rules(section: str, namespace: str, records: list[FlowRecord], selectors: _Selectors) -> list[dict[str, Any]]:
    by_peer: defaultdict[_Peer, list[FlowRecord]] = defaultdict(list)
    for record in records:
        by_peer[_make_peer(_find_peer(section, record), record.key.version, selectors)].append(record)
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


def _make_peer(endpoint: FlowEndpoint, version: int, selectors: _Selectors) -> _Peer:
    if endpoint.kind is EndpointKind.WORKLOAD:
        return _Peer("", endpoint.namespace, selectors[endpoint])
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


def _format_selector(selector: Selector) -> dict[str, Any]:
    document: dict[str, Any] = {}
    for one in selector.requirements:
        if one.operator == "In" and len(one.values) == 1:
            document.setdefault("matchLabels", {})[one.key] = one.values[0]
        else:
            values = {"values": list(one.values)} if one.values else {}
            document.setdefault("matchExpressions", []).append({"key": one.key, "operator": one.operator, **values})
    return document


def _format_peer(peer: _Peer, namespace: str) -> dict[str, Any]:
    if peer.network:
        return {"ipBlock": {"cidr": peer.network}}
    pods = {"podSelector": _format_selector(peer.pods)}
    if peer.namespace == namespace:
        return pods
    return {"namespaceSelector": {"matchLabels": {NAMESPACE_LABEL: peer.namespace}}, **pods}


def _format_ports(ports: PortRange) -> dict[str, Any]:
    end = {"endPort": ports.last} if ports.last > ports.first else {}
    return {"protocol": ports.protocol.name, "port": ports.first, **end}


# --- warnings ---


def _warn_if_enforced(name: str, enforced: Collection[str]) -> Iterator[str]:
    if name in enforced:
        yield f"{name} is enforced now, and no longer will be if you apply this with {AUDIT}"


def _list_briefly(names: list[str]) -> str:
    return ", ".join(names[:5]) + (f" and {len(names) - 5} more" if len(names) > 5 else "")


def _list_warnings(
    subject: FlowEndpoint, sections: dict[str, list[FlowRecord]], selectors: _Selectors
) -> Iterator[str]:
    yield from selectors.list_warnings(subject)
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
                yield from selectors.list_warnings(peer)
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
