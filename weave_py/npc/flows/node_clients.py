"""The clients on a server's own node, to which policies apply only once a rollout has moved the server. Sans-IO.

Most are recorded. This module lists those that the records may lack: a rare client of a probed port looks like the
kubelet, and a client of a node port has the node's address only if the server is on another node.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from enum import StrEnum
from ipaddress import ip_address, ip_network
from typing import NamedTuple

from weave_py.npc.flows.records import WORLD, EndpointKind, FlowEndpoint, FlowKey, FlowRecord
from weave_py.npc.flows.workloads import identify_workload
from weave_py.npc.model.cluster import Model
from weave_py.npc.model.objects import Pod
from weave_py.npc.model.traffic import Protocol

# Addresses for documentation stand for an unknown outside client.
_ANY_OUTSIDE = {4: ip_address("192.0.2.0").packed, 6: ip_address("2001:db8::").packed}
# An IP version, a protocol and a port.
_Port = tuple[int, int, int]


class Evidence(StrEnum):
    """A client that is `inferred` from other flows is learned. A `suspected` one makes the result incomplete."""

    INFERRED = "inferred"
    SUSPECTED = "suspected"
    NONE = "none"


class HiddenClient(NamedTuple):
    """`record` is the flow that would appear after the move, and `note` a sentence about it."""

    record: FlowRecord
    evidence: Evidence
    note: str


class Arrival(NamedTuple):
    """An allowed flow to a workload's port from a `node`; without one, from outside the cluster."""

    server: str
    version: int
    protocol: int
    port: int
    node: str


def list_arrivals(records: Iterable[FlowRecord]) -> list[Arrival]:
    kinds = (EndpointKind.NODE, EndpointKind.ADDRESS, EndpointKind.WORLD)
    keys = (one.key for one in records if one.key.source.kind in kinds and one.key.port > 0 and not one.key.denied)
    return sorted({Arrival(str(key.destination), key.version, key.protocol, key.port, key.source.name) for key in keys})


def has_several_nodes(model: Model) -> bool:
    return len({pod.node for pod in model.pods.values() if pod.node and not pod.finished}) > 1


def is_movable(pod: Pod) -> bool:
    """A static pod and that of a DaemonSet are replaced on the same node."""
    return not pod.is_static and "pod-template-generation" not in pod.labels


def list_hidden_clients(
    model: Model,
    namespaces: Collection[str],
    arrivals: Iterable[Arrival],
    masquerading: Mapping[str, Collection[Mapping[str, str]]] | None,
) -> Iterator[HiddenClient]:
    """`masquerading` has, by namespace, the selectors of the Services that masquerade outside clients, if known."""
    clients: defaultdict[str, set[str]] = defaultdict(set)
    servers: defaultdict[str, list[Pod]] = defaultdict(list)
    for pod in model.pods.values() if has_several_nodes(model) else ():
        # The control plane uses Services.
        if not pod.node or pod.finished or (pod.is_static and pod.namespace == "kube-system"):
            continue
        if pod.host_network:
            clients[str(identify_workload(pod))].add(pod.node)
        elif pod.namespace in namespaces and pod.addresses and is_movable(pod):
            servers[str(identify_workload(pod))].append(pod)
    sources: defaultdict[str, defaultdict[_Port, set[str]]] = defaultdict(lambda: defaultdict(set))
    for arrival in arrivals:
        sources[arrival.server][arrival[1:4]].add(arrival.node)
    for server, pods in sorted(servers.items()):
        selectors = (masquerading or {}).get(pods[0].namespace, ())
        is_exposed = any(one.items() <= pod.labels.items() for one in selectors for pod in pods)
        yield from _list_clients_of(model, pods, sources[server], clients, None if masquerading is None else is_exposed)


def _list_clients_of(
    model: Model,
    pods: list[Pod],
    sources: Mapping[_Port, set[str]],
    clients: Mapping[str, set[str]],
    is_exposed: bool | None,
) -> Iterator[HiddenClient]:
    """`sources` has the nodes of one server's arrivals. `is_exposed`: whether it has a node port, if that is known."""
    pod, nodes = pods[0], {one.node for one in pods}
    addresses = {4 if len(one) == 4 else 6: one for one in pod.addresses}
    # The kubelet dials the first address.
    probed = {(next(iter(addresses)), Protocol.TCP.value, port) for one in pods for port in one.probed_ports}
    for port in sorted(one for one in {*sources, *probed} if one[0] in addresses):
        record, seen = _make_record(model, pod, addresses[port[0]], port), sources.get(port, set())
        if is_exposed is not False and "" not in seen and seen - nodes:
            yield _describe_masqueraded(record, min(seen - nodes))
        # A server with a pod on a second node has seen the clients of every node.
        if len(nodes) > 1 or pod.node in seen:
            continue
        if is_exposed and "" in seen:
            yield _describe_client(record, Evidence.INFERRED, "outside clients may use its node port")
        elif is_exposed is None and "" in seen:
            yield _describe_client(record, Evidence.SUSPECTED, "the Services cannot be listed to find node ports")
        elif port in probed:
            yield _describe_client(record, *_weigh_host_clients(clients, pod.node, seen))


def _weigh_host_clients(clients: Mapping[str, set[str]], node: str, seen: set[str]) -> tuple[Evidence, str]:
    """`clients` are the nodes of each host-network workload. A client's other nodes would have been `seen`."""
    beside = sorted(name for name, nodes in clients.items() if nodes - seen == {node})
    if spread := [name for name in beside if len(clients[name]) > 1]:
        return Evidence.INFERRED, f"all other nodes of {', '.join(spread)} use that port"
    if beside:
        return Evidence.SUSPECTED, f"a few connections of {', '.join(beside)} would look like the kubelet's probes"
    return Evidence.NONE, "a few connections of a host process would look like the kubelet's probes"


def _make_record(model: Model, pod: Pod, address: bytes, port: _Port) -> FlowRecord:
    """The source is the unspecified address if the node has published none."""
    published = model.find_bridge_address(pod.node, address) if pod.node in model.nodes else None
    source = published or bytes(len(address))
    key = FlowKey(FlowEndpoint(EndpointKind.NODE, name=pod.node, address=source), identify_workload(pod), *port)
    return FlowRecord(key, key.port, key.port, 0, 0.0, 0.0, source, address, to_own_node=True)


def _describe_client(record: FlowRecord, evidence: Evidence, reason: str) -> HiddenClient:
    node, server = record.key[:2]
    source = ip_network(node.address) if any(node.address) else "its address on the bridge"
    if evidence is Evidence.INFERRED and not any(node.address):
        evidence = Evidence.SUSPECTED
    need = "needs" if evidence is Evidence.INFERRED else "may need"
    rule = f"an ingress rule for {node.name} ({source}) on {record.describe_port()}"
    return HiddenClient(record, evidence, f"Once it moves, {server} {need} {rule}: {reason}.")


def _describe_masqueraded(record: FlowRecord, node: str) -> HiddenClient:
    key = record.key._replace(source=WORLD)
    note = (
        f"Once it moves to {node}, {key.destination} may need an ingress rule for outside clients on "
        f"{record.describe_port()}: that node masquerades those of a node port, so their addresses are unknown."
    )
    return HiddenClient(replace(record, key=key, source_address=_ANY_OUTSIDE[key.version]), Evidence.SUSPECTED, note)
