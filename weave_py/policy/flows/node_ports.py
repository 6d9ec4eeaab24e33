"""The clients of node ports and load balancers, whose source address depends on where the server runs. Sans-IO.

A client keeps its address on the node that it dials, and has that node's address on any other. No record shows which
node that was, or whom a node has masqueraded. A rule for the nodes admits everybody who reaches the Service, so it is
learned only for those that were recorded.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import NamedTuple

from weave_py.policy.flows.evaluation import WorkloadIndex
from weave_py.policy.flows.node_clients import Evidence, HiddenClient, has_several_nodes
from weave_py.policy.flows.records import WORLD, EndpointKind, FlowEndpoint, FlowRecord
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import Pod, is_volatile
from weave_py.policy.model.policy import NamedPort
from weave_py.policy.model.traffic import Protocol

ANY_NODE = FlowEndpoint(EndpointKind.NODE, address=bytes(4))
_UNKNOWN = "Node ports are unknown: check that weave-npc's ClusterRole allows it to list services and endpointslices."


class ExposedPort(NamedTuple):
    """A port of the selected pods, whose outside clients are masqueraded. Without a `target`, it may be any."""

    namespace: str
    selector: Mapping[str, str]
    protocol: Protocol
    target: int | str | None

    def leads_to(self, pod: Pod, protocol: int, port: int) -> bool:
        target = self.target or port
        number = pod.port_number(NamedPort(target, self.protocol)) if isinstance(target, str) else target
        return (self.protocol, number) == (protocol, port) and self.selector.items() <= pod.labels.items()


class Exposure(NamedTuple):
    """The Services that outside clients can reach. The dictionaries are by namespace."""

    ports: dict[str, list[ExposedPort]]
    node_ports: set[tuple[int, int]]  # pairs of a protocol and a port
    # The Unix time before which a namespace's Services may have differed.
    changed: dict[str, float]
    # The ports of Services with `externalTrafficPolicy: Local`, which masquerade no outside client.
    local_ports: dict[str, list[ExposedPort]]
    # The cluster IPs of all Services, whether exposed or not.
    cluster_ips: set[bytes]


def select_candidates(model: Model, records: Iterable[FlowRecord]) -> Iterator[FlowRecord]:
    """Yield the flows that may have come through a node port. From another node, a pod would have been masqueraded."""
    workloads = WorkloadIndex(model)
    for record in records if has_several_nodes(model) else ():
        clients, servers = ({pod.node for pod in workloads.list_pods(end)} for end in record.key[:2])
        # A workload without pods has no node, and may have run on any.
        is_beside = bool(clients & servers) or "" in clients | servers
        if (servers and (is_beside or not clients)) or record.key.destination.kind is EndpointKind.NODE:
            yield record


def list_node_port_clients(
    model: Model, candidates: Iterable[FlowRecord], exposure: Exposure | None
) -> Iterator[HiddenClient]:
    """Find the flows through node ports. A flow has `WORLD` in place of an end that is unknown."""
    workloads = WorkloadIndex(model)
    for record in candidates:
        key = record.key
        is_relayed = key.source.kind is EndpointKind.NODE and not record.to_own_node
        is_from_pod = key.source.kind is EndpointKind.WORKLOAD
        if exposure is None:
            if is_from_pod:
                yield _suspect_flow(record, key.source, WORLD, _UNKNOWN)
            if key.destination.kind is not EndpointKind.NODE:
                yield _suspect_flow(record, ANY_NODE, key.destination, _UNKNOWN)
            if is_relayed:
                yield _suspect_flow(record, WORLD, key.destination, _UNKNOWN)
        elif key.destination.kind is EndpointKind.NODE:
            if (key.protocol, key.port) in exposure.node_ports:
                yield _suspect_flow(record, key.source, WORLD, _name_dialler(record))
        elif _is_exposed(record, workloads, exposure.ports.get(key.destination.namespace, ())):
            if is_from_pod:
                yield _suspect_flow(record, key.source, WORLD, _name_possible_dialler(record))
            if is_relayed:
                yield _suspect_flow(record, WORLD, key.destination, _name_block(record))
            yield _suspect_flow(record, ANY_NODE, key.destination, _name_nodes(record))
        elif is_from_pod and _is_exposed(record, workloads, exposure.local_ports.get(key.destination.namespace, ())):
            yield _suspect_flow(record, key.source, WORLD, _name_possible_dialler(record))
        elif is_relayed and record.first < exposure.changed.get(key.destination.namespace, 0.0):
            yield _suspect_flow(record, WORLD, key.destination, _name_change(record))


def _suspect_flow(record: FlowRecord, source: FlowEndpoint, destination: FlowEndpoint, note: str) -> HiddenClient:
    key = record.key._replace(source=source, destination=destination)
    return HiddenClient(replace(record, key=key, to_own_node=False), Evidence.SUSPECTED, note)


def _is_exposed(record: FlowRecord, workloads: WorkloadIndex, ports: Collection[ExposedPort]) -> bool:
    key = record.key
    if workloads.is_gone(key.destination):
        # Only the record knows the port's name, and it lacks the volatile labels.
        ports = [
            ExposedPort(
                one.namespace,
                {label: value for label, value in one.selector.items() if not is_volatile(label)},
                one.protocol,
                key.port if one.target == record.port_name else one.target,
            )
            for one in ports
        ]
    return any(
        one.leads_to(pod, key.protocol, key.port) for one in ports for pod in workloads.list_pods(key.destination)
    )


def list_masqueraded(model: Model, record: FlowRecord) -> list[FlowRecord]:
    """Return a flow from `ANY_NODE` as each node on the pods' network would relay it."""
    addresses = (model.find_bridge_address(node, record.destination_address) for node in model.nodes)
    unspecified = bytes(len(record.destination_address))
    return [replace(record, source_address=one) for one in list(filter(None, addresses)) or [unspecified]]


def _name_nodes(record: FlowRecord) -> str:
    return (
        f"Nodes masquerade the clients of a node port or load balancer of {record.key.destination} on "
        f"{record.describe_port()}, so a rule for a node admits every pod and outside client. Allow each node's bridge "
        "address, or set externalTrafficPolicy: Local, observe anew, and use --since. Pods should use the cluster IP."
    )


def _name_dialler(record: FlowRecord) -> str:
    return (
        f"{record.key.source} dials the node port {record.describe_port()}, which needs another egress rule once it "
        f"runs on {record.key.destination.name}: let it use the Service's cluster IP."
    )


def _name_possible_dialler(record: FlowRecord) -> str:
    return (
        f"If {record.key.source} reaches {record.key.destination} through its own node's node port, it needs another "
        "egress rule once it moves: check that it uses the Service's cluster IP."
    )


def _name_change(record: FlowRecord) -> str:
    return (
        f"Nodes may have masqueraded outside clients of {record.key.destination} on {record.describe_port()} before a "
        "node port or load balancer of that namespace was last changed: observe anew, and use --since."
    )


def _name_block(record: FlowRecord) -> str:
    return (
        f"{record.key.destination} may need an ipBlock for the network of its outside clients on "
        f"{record.describe_port()}: a node may have masqueraded them, so their addresses are unknown."
    )
