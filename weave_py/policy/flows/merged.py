"""Finds the flows that a merged record might hide. Sans-IO.

Such a record stands for unknown ports within a range, or for unknown outside addresses. A verdict can change only at
the boundary of a rule's ports or networks, so one sample from each interval between them covers all possible flows.
"""

import itertools
from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from ipaddress import ip_address

from weave_py.policy.flows.evaluation import WorkloadIndex
from weave_py.policy.flows.records import WORLD, FlowRecord
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import Pod
from weave_py.policy.model.policy import IpBlockPeer, PolicyRule, collect_name_patterns
from weave_py.policy.model.ranges import Network
from weave_py.policy.model.traffic import Direction

_MAX_SAMPLES = 2048


def list_samples(record: FlowRecord, workloads: WorkloadIndex, before: Model, after: Model) -> list[FlowRecord] | None:
    """Return a record for each kind of flow that the policies distinguish; None if there are too many."""
    key = record.key
    clients, servers = (
        [pod for pods in workloads.list_variants(end, before, after) for pod in pods if pod] for end in key[:2]
    )
    ends = ((clients, Direction.EGRESS), (servers, Direction.INGRESS))
    rules = {rule for model in (before, after) for pods, way in ends for rule in _list_rules(model, pods, way)}
    for model in (before, after):
        guarding = model.policies_guarding(workloads.find_host(key.destination))
        rules.update(rule for policy in guarding for rule in policy.rules[Direction.INGRESS])
    sources, destinations = (
        _sample_addresses(rules, len(address), after) if end == WORLD else {address}
        for end, address in ((key.source, record.source_address), (key.destination, record.destination_address))
    )
    names = [record.dns_names]
    if key.destination == WORLD:
        # A pattern serves as the name that no narrower pattern covers.
        names = [(), *((pattern,) for pattern in collect_name_patterns(rules))]
    ports = _sample_ports(record, rules, servers)
    if len(sources) * len(destinations) * len(names) * len(ports) > _MAX_SAMPLES:
        return None
    return [
        replace(record, source_address=one, destination_address=other, dns_names=its, lowest_port=at, highest_port=at)
        for one, other, its, at in itertools.product(sources, destinations, names, ports)
    ]


def sample_unknown_clients(
    record: FlowRecord, workloads: WorkloadIndex, model: Model, recorded: Collection[bytes], aliases: Iterable[Network]
) -> Iterator[FlowRecord]:
    """Yield the flow from each kind of outside address that is no `recorded` client, node or joined cluster."""
    size, aliases = len(record.source_address), [*aliases, *(one.network for one in model.aliases)]
    rules = set(_list_rules(model, workloads.list_pods(record.key.destination), Direction.INGRESS))
    blocks = {peer.network for rule in rules for peer in rule.peers if isinstance(peer, IpBlockPeer)}
    for start in _sample_addresses(rules, size, model):
        following = (number.to_bytes(size) for number in range(int.from_bytes(start), 256**size))
        packed = next((one for one in following if one not in recorded and not model.node_of(one)), None)
        if packed is None or model.in_pod_networks(packed):
            continue
        address = ip_address(packed)
        around = (one for one in blocks if one.prefixlen and address in one)
        narrowest = max(around, key=lambda one: one.prefixlen, default=None)
        if narrowest is None or not any(map(narrowest.overlaps, aliases)):
            yield replace(record, source_address=packed)


def _list_rules(model: Model, pods: Iterable[Pod], direction: Direction) -> Iterator[PolicyRule]:
    for pod in pods:
        for policy in model.policies_selecting(pod):
            yield from policy.rules.get(direction, ())
        for cluster_policy in model.cluster_policies_selecting(pod):
            yield from (rule.traffic for rule in cluster_policy.rules.get(direction, ()) if rule.traffic)


def _sample_ports(record: FlowRecord, rules: Collection[PolicyRule], servers: Iterable[Pod]) -> set[int]:
    spans = [(span.first, span.last) for rule in rules for span in rule.ports if span.protocol == record.key.protocol]
    spans += [(number, number) for pod in servers for _, number in pod.ports]
    starts = {record.lowest_port, *(port for first, last in spans for port in (first, last + 1))}
    return {port for port in starts if record.lowest_port <= port <= record.highest_port}


def _sample_addresses(rules: Collection[PolicyRule], size: int, model: Model) -> set[bytes]:
    blocks = (peer for rule in rules for peer in rule.peers if isinstance(peer, IpBlockPeer))
    networks = {*model.pod_networks, *(network for block in blocks for network in (block.network, *block.exceptions))}
    starts = {0}
    for network in networks:
        if network.max_prefixlen == 8 * size:
            starts |= {int(network[0]), (int(network[-1]) + 1) % 256**size}
    addresses = (start.to_bytes(size, "big") for start in starts)
    return {address for address in addresses if not model.in_pod_networks(address)}
