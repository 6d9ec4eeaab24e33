"""Evaluates policies for recorded flows, whose pods may be gone. Sans-IO.

A workload is represented by its present pods, since a policy can distinguish replicas by label or address. A flow
changes its verdict if it does so for any of them. A workload without pods, such as a CronJob between two runs, is
represented by its recorded labels and port name. Records lack labels such as `version`, so it is evaluated with each
value of those that the policies distinguish. A record of several ports is evaluated for its lowest and its highest.
"""

import itertools
import math
from bisect import bisect
from collections.abc import Iterable, Iterator
from dataclasses import replace
from sys import intern
from typing import NamedTuple

from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.flows.records import EndpointKind, FlowEndpoint, FlowRecord
from weave_py.policy.flows.selectors import is_later_rollout
from weave_py.policy.flows.wire import MAX_LABELS, MAX_TEXT
from weave_py.policy.flows.workloads import identify_workload, name_controller
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.cluster_policy import ClusterPolicy
from weave_py.policy.model.objects import NAMESPACE_LABEL, Pod, is_volatile
from weave_py.policy.model.policy import IpBlockPeer, NamedPort, Peer, PodPeer, Policy
from weave_py.policy.model.selector import Selector
from weave_py.policy.model.traffic import Direction, Protocol
from weave_py.policy.model.verdict import Ends, PolicyConnection, PolicyExemption, judge

# With more combinations of a workload's unrecorded labels, its flows are undecided.
_MAX_LABEL_SETS = 64
# No selector lists this, since it is not a valid value.
_OTHER_VALUE = "?"
_UNRECORDED = "depends on labels that were not recorded"

_Ports = tuple[tuple[NamedPort, int], ...]


class Decision(NamedTuple):
    """A verdict, the rule that gave it, and the direction of that rule."""

    allowed: bool
    rule: str
    direction: Direction | None
    is_certain: bool = True  # if false, the verdict is only possible


class PolicySet(NamedTuple):
    """The policies of a model, with a node's options."""

    model: Model
    options: Options
    audit: bool = False  # audited policies count as enforced

    def adapt_to(self, records: Iterable[FlowRecord], added: Iterable[Policy | ClusterPolicy] = ()) -> PolicySet:
        """A copy with further policies. A namespace that is gone gets the label that it would have if it returned."""
        model = self.model.with_policies(added)
        names = {end.namespace for record in records for end in (record.key.source, record.key.destination)}
        model.namespaces = {**{name: {NAMESPACE_LABEL: name} for name in names if name}, **model.namespaces}
        return self._replace(model=model)

    def decide(self, connection: PolicyConnection, ends: Ends, *, to_own_node: bool) -> Decision:
        if ends.source is not None:
            # The recorded pod may have run on another node than the one that represents it.
            node = self.model.node_of(connection.destination) if to_own_node else ""
            ends = replace(ends, source=replace(ends.source, node=node))
        elif ends.destination is not None:
            ends = Ends(None, replace(ends.destination, node=""), ends.names)
        if ends.host:
            connection = replace(connection, to_own_node=to_own_node)
        verdict = judge(self.model, connection, closed=self.options.closed, audit=self.audit, ends=ends)
        # A node has addresses that the cluster does not know, such as NodeLocal DNS's address.
        if to_own_node and not (ends.host or verdict.egress.denied_by_tier):
            return Decision(True, PolicyExemption.OWN_NODE.value, None)
        reason = verdict.reason
        text = f"{reason.direction.name.lower()}: {reason}" if reason.direction else str(reason)
        text = text.encode("ascii", "backslashreplace").decode()[:MAX_TEXT]
        return Decision(verdict.allowed, intern(text), reason.direction)


class WorkloadIndex:
    """The workloads that have pods in a model, for one comparison. A namespace is indexed when it is first needed."""

    def __init__(self, model: Model) -> None:
        self._model = model
        self._namespaces: dict[str, dict[FlowEndpoint, list[Pod]]] = {}
        self._selectors: set[Selector] | None = None
        self._boundaries: list[tuple[int, int]] = []
        self._variants: dict[tuple[object, ...], list[list[Pod | None]]] = {}

    def list_workloads(self, namespace: str) -> dict[FlowEndpoint, list[Pod]]:
        """Each workload, with its pods."""
        if namespace not in self._namespaces:
            workloads = self._namespaces[namespace] = {}
            for key in sorted(self._model.pods_in.get(namespace, ())):
                pod = self._model.pods[key]
                if not pod.host_network and not pod.finished:
                    workloads.setdefault(identify_workload(pod), []).append(pod)
        return self._namespaces[namespace]

    def find_change(self, record: FlowRecord, before: PolicySet, after: PolicySet) -> Decision | None:
        """Return the decision of `after` if it denies an allowed flow or allows a denied one, unlike `before`."""
        key, own = record.key, record.to_own_node
        sources = self.list_variants(key.source, before.model, after.model)
        destinations = self.list_variants(key.destination, before.model, after.model, tuple(_list_named_ports(record)))
        if not (sources and destinations):
            return Decision(key.denied, _UNRECORDED, None, is_certain=False)
        change, is_certain = None, True
        for clients, servers in itertools.product(sources, destinations):
            is_reversed = False
            for connection, ends in _list_cases(record, clients, servers, self.find_host(key.destination)):
                decision = after.decide(connection, ends, to_own_node=own)
                if decision.allowed == key.denied:
                    is_reversed = True
                    if change or before.decide(connection, ends, to_own_node=own).allowed != key.denied:
                        change = change or decision
                        break
            is_certain &= is_reversed
            if change and not is_certain:
                return change._replace(rule=f"{_UNRECORDED}: {change.rule}"[:MAX_TEXT], is_certain=False)
        return change

    def may_deny(self, record: FlowRecord, policies: PolicySet) -> bool:
        """Whether the policies may deny a flow between an address and a workload on another node."""
        model, ports = policies.model, tuple(_list_named_ports(record))
        servers = [pod for pods in self.list_variants(record.key.destination, model, model, ports) for pod in pods]
        clients = [pod for pods in self.list_variants(record.key.source, model, model) for pod in pods]
        cases = _list_cases(record, clients, servers)
        return not (clients and servers) or not all(policies.decide(*case, to_own_node=False).allowed for case in cases)

    def list_pods(self, endpoint: FlowEndpoint) -> list[Pod]:
        """The pods that represent an endpoint; none unless it is a workload."""
        if endpoint.kind is not EndpointKind.WORKLOAD:
            return []
        return self._find_present(endpoint) or [_make_pod(endpoint, {}, ())]

    def find_host(self, endpoint: FlowEndpoint) -> Pod | None:
        return self._model.find_host(endpoint.name) if endpoint.is_host else None

    def is_gone(self, endpoint: FlowEndpoint) -> bool:
        """Whether it is a workload without pods."""
        return endpoint.kind is EndpointKind.WORKLOAD and not self._find_present(endpoint)

    def list_variants(
        self, endpoint: FlowEndpoint, before: Model, after: Model, ports: _Ports = ()
    ) -> list[list[Pod | None]]:
        """Return what the endpoint may be, each as one pod of every kind that the policies distinguish.

        Only a workload without pods has several possibilities. The list is empty if there are too many.
        """
        if endpoint.kind is not EndpointKind.WORKLOAD:
            return [[None]]
        if (key := (endpoint, ports)) not in self._variants:
            if pods := self._find_present(endpoint):
                self._variants[key] = [[*self.drop_equivalent(pods, before, after)]]
            else:
                label_sets = _list_unrecorded_labels(endpoint, self._list_selectors(before, after))
                self._variants[key] = [[_make_pod(endpoint, labels, ports)] for labels in label_sets]
        return self._variants[key]

    def drop_equivalent(self, pods: list[Pod], before: Model, after: Model) -> Iterable[Pod]:
        """Return the first pod of every kind that the policies of either model distinguish."""
        return _drop_equivalent(pods, self._list_selectors(before, after), self._boundaries) if pods else ()

    def _list_selectors(self, before: Model, after: Model) -> set[Selector]:
        if self._selectors is None:
            self._selectors = {*_list_pod_selectors(before), *_list_pod_selectors(after)}
            self._boundaries = sorted({*_list_block_boundaries(before), *_list_block_boundaries(after)})
        return self._selectors

    def _find_present(self, endpoint: FlowEndpoint) -> list[Pod]:
        if present := self.list_workloads(endpoint.namespace).get(endpoint):
            return present
        for workload, pods in self.list_workloads(endpoint.namespace).items():
            if is_later_rollout(workload, endpoint) and name_controller(pods[0]):
                # Records lack the controller's kind, so this may still be a Job: the recorded labels count too.
                unrecorded = {key: value for key, value in pods[0].labels.items() if is_volatile(key)}
                return [replace(pods[0], labels=unrecorded | dict(endpoint.labels)), *pods]
        return []


def _list_cases(
    record: FlowRecord, clients: list[Pod | None], servers: list[Pod | None], host: Pod | None = None
) -> Iterator[tuple[PolicyConnection, Ends]]:
    for port, client, server in itertools.product({record.lowest_port, record.highest_port}, clients, servers):
        connection = PolicyConnection(*_choose_addresses(record, client, server), record.key.protocol, port)
        yield connection, Ends(client, server, record.dns_names, host)


def _choose_addresses(record: FlowRecord, client: Pod | None, server: Pod | None) -> tuple[bytes, bytes]:
    """Return the addresses to evaluate. The pods' own are preferred, since a record describes only one connection."""
    recorded = record.source_address, record.destination_address
    source, destination = (
        next((one for one in pod.addresses if len(one) == len(address)), address) if pod else address
        for pod, address in zip((client, server), recorded, strict=True)
    )
    # Equal addresses are exempt, and only the record shows whether a pod has reached itself or a replica.
    return recorded if source == destination or recorded[0] == recorded[1] else (source, destination)


def _make_pod(workload: FlowEndpoint, unrecorded: dict[str, str], ports: _Ports) -> Pod:
    key, labels = (workload.namespace, workload.name), dict(workload.labels) | unrecorded
    return Pod(key, "", "", labels, (), "", host_network=False, finished=False, ports=ports)


def _list_unrecorded_labels(workload: FlowEndpoint, selectors: Iterable[Selector]) -> list[dict[str, str]]:
    """Return each combination of further labels that the selectors distinguish; none if there are too many."""
    labels, is_cut_off = dict(workload.labels), len(workload.labels) == MAX_LABELS
    values: dict[str, set[str]] = {}
    for selector in selectors:
        unknown = [
            one for one in selector.requirements if is_volatile(one.key) or (is_cut_off and one.key > max(labels))
        ]
        if unknown and all(one.matches(labels) for one in selector.requirements if one not in unknown):
            for one in unknown:
                values.setdefault(one.key, {_OTHER_VALUE}).update(one.values)
    choices = [[(), *(((key, value),) for value in sorted(its))] for key, its in sorted(values.items())]
    if math.prod(map(len, choices)) > _MAX_LABEL_SETS:
        return []
    return [dict(itertools.chain(*chosen)) for chosen in itertools.product(*choices)]


def _list_pod_selectors(model: Model) -> Iterator[Selector]:
    yield from (policy.target for policy in model.policies.values())
    yield from (policy.subject.pods for policy in model.cluster_policies.values() if policy.subject)
    yield from (peer.pods for peer in _list_peers(model) if isinstance(peer, PodPeer))


def _list_block_boundaries(model: Model) -> Iterator[tuple[int, int]]:
    """Yield the size and the value of each address at which an ipBlock may begin or cease to match."""
    for peer in _list_peers(model):
        for network in (peer.network, *peer.exceptions) if isinstance(peer, IpBlockPeer) else ():
            yield from ((network.max_prefixlen // 8, value) for value in (int(network[0]), int(network[-1]) + 1))


def _list_peers(model: Model) -> Iterator[Peer]:
    rules = [rule for policy in model.policies.values() for its in policy.rules.values() for rule in its]
    for policy in model.cluster_policies.values():
        rules += (rule.traffic for its in policy.rules.values() for rule in its if rule.traffic)
    return (peer for rule in rules for peer in rule.peers)


def _drop_equivalent(
    pods: list[Pod], selectors: Iterable[Selector], boundaries: list[tuple[int, int]]
) -> Iterable[Pod]:
    varying = {key for pod in pods for key, _ in pod.labels.items() ^ pods[0].labels.items()}
    dividing = [one for one in selectors if any(each.key in varying for each in one.requirements)] if varying else []

    def classify_pod(pod: Pod) -> tuple[object, ...]:
        intervals = tuple(bisect(boundaries, (len(one), int.from_bytes(one))) for one in pod.addresses)
        return pod.ports, intervals, *(one.matches(pod.labels) for one in dividing)

    return {classify_pod(pod): pod for pod in reversed(pods)}.values()


def _list_named_ports(record: FlowRecord) -> Iterator[tuple[NamedPort, int]]:
    if record.port_name and record.key.protocol in tuple(Protocol):
        yield NamedPort(record.port_name, Protocol(record.key.protocol)), record.lowest_port
