"""The clients on a server's own node, to which policies apply only once a rollout has moved the server. Sans-IO.

Most are recorded. This module lists those that the records may lack: a rare client of a probed port looks like the
kubelet.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from enum import StrEnum
from ipaddress import ip_network
from typing import NamedTuple

from weave_py.policy.flows.records import EndpointKind, FlowEndpoint, FlowKey, FlowRecord
from weave_py.policy.flows.workloads import identify_workload
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import Pod
from weave_py.policy.model.traffic import Protocol

_LIKE_PROBES = "would look like the kubelet's probes"
# An IP version, a protocol and a port.
_Port = tuple[int, int, int]


class Evidence(StrEnum):
    """How sure it is that a hidden client exists. A `suspected` one makes the result incomplete."""

    SUSPECTED = "suspected"
    NONE = "none"


class HiddenClient(NamedTuple):
    """A pod that may reach a server through its node."""

    record: FlowRecord  # the flow that would appear after the move
    evidence: Evidence
    note: str  # a sentence about that flow


class Arrival(NamedTuple):
    """An allowed flow to a workload's port from a `node`."""

    server: str
    version: int
    protocol: int
    port: int
    node: str


def list_arrivals(records: Iterable[FlowRecord]) -> list[Arrival]:
    arrivals = {
        Arrival(str(key.destination), key.version, key.protocol, key.port, key.source.name)
        for one in records
        if (key := one.key).source.kind is EndpointKind.NODE
    }
    return sorted(arrivals)


def has_several_nodes(model: Model) -> bool:
    return len({pod.node for pod in model.pods.values() if pod.node and not pod.finished}) > 1


def is_movable(pod: Pod) -> bool:
    """Return whether a pod's replacement may run on another node. Static and DaemonSet pods stay on theirs."""
    return not pod.is_static and "pod-template-generation" not in pod.labels


def list_hidden_clients(
    model: Model, namespaces: Collection[str], arrivals: Iterable[Arrival]
) -> Iterator[HiddenClient]:
    clients: defaultdict[str, set[str]] = defaultdict(set)
    servers: defaultdict[FlowEndpoint, list[Pod]] = defaultdict(list)
    for pod in model.pods.values() if has_several_nodes(model) else ():
        # The control plane uses Services.
        if not pod.node or pod.finished or (pod.is_static and pod.namespace == "kube-system"):
            continue
        if pod.host_network:
            clients[str(identify_workload(pod))].add(pod.node)
        elif pod.namespace in namespaces and pod.addresses and is_movable(pod):
            servers[identify_workload(pod)].append(pod)
    by_server: defaultdict[str, defaultdict[_Port, list[Arrival]]] = defaultdict(lambda: defaultdict(list))
    for arrival in arrivals:
        by_server[arrival.server][arrival[1:4]].append(arrival)
    for server, pods in sorted(servers.items()):
        yield from _list_probed_port_clients(model, pods, by_server[str(server)], clients)


def add_surpluses(clients: list[HiddenClient], records: Iterable[FlowRecord]) -> list[HiddenClient]:
    """Add the records that may be probes, and keep the strongest evidence for each flow."""
    reason = "there were more connections than probes, from a client, or from probes that were redirected or repeated"
    surpluses = [_describe_client(one, Evidence.SUSPECTED, reason) for one in records if one.may_be_probes]
    strongest: dict[FlowKey, HiddenClient] = {}
    for client in sorted(surpluses + clients, key=lambda one: list(Evidence).index(one.evidence)):
        strongest.setdefault(client.record.key, client)
    return list(strongest.values())


def _list_probed_port_clients(
    model: Model, pods: list[Pod], arrivals: Mapping[_Port, list[Arrival]], clients: Mapping[str, set[str]]
) -> Iterator[HiddenClient]:
    """Find the possible clients of a probed port.

    A client may use only the replica beside it, so each replica's node counts.
    """
    probed: defaultdict[_Port, dict[str, Pod]] = defaultdict(dict)
    for pod in pods:
        for number in pod.probed_ports:
            # The kubelet dials the first address.
            probed[4 if len(pod.addresses[0]) == 4 else 6, Protocol.TCP.value, number][pod.node] = pod
    for port, hosts in sorted(probed.items()):
        seen = {one.node for one in arrivals.get(port, ())}
        possible = {*seen, *hosts}
        # A workload on every node, such as the router, is beside any server, which is no sign of a client.
        suspects = [name for name, nodes in clients.items() if nodes <= possible and not nodes >= model.nodes.keys()]
        for node in sorted(hosts.keys() - seen):
            record = _make_record(model, hosts[node], port)
            if beside := ", ".join(sorted(name for name in suspects if node in clients[name])):
                yield _describe_client(record, Evidence.SUSPECTED, f"a few connections of {beside} {_LIKE_PROBES}")
            elif seen and possible >= model.nodes.keys():
                yield _describe_client(record, Evidence.SUSPECTED, "the other nodes use that port, which is probed")
            elif node == min(hosts.keys() - seen):
                yield _describe_client(record, Evidence.NONE, f"a few connections of a host process {_LIKE_PROBES}")


def _make_record(model: Model, pod: Pod, port: _Port) -> FlowRecord:
    """The flow of a probe. Its source is the unspecified address if the node has published none."""
    node, address = pod.node, pod.addresses[0]
    source = (model.find_bridge_address(node, address) if node in model.nodes else None) or bytes(len(address))
    key = FlowKey(FlowEndpoint(EndpointKind.NODE, name=node, address=source), identify_workload(pod), *port)
    return FlowRecord(key, key.port, key.port, 0, 0.0, 0.0, source, address, to_own_node=True)


def _describe_client(record: FlowRecord, evidence: Evidence, reason: str) -> HiddenClient:
    node, server = record.key[:2]
    source = ip_network(node.address) if any(node.address) else "its address on the bridge"
    rule = f"an ingress rule for {node.name} ({source}) on {record.describe_port()}"
    return HiddenClient(record, evidence, f"Once it moves, {server} may need {rule}: {reason}.")
