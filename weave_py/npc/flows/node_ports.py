"""The clients of node ports and load balancers, whose source address depends on where the server runs. Sans-IO.

A client keeps its address on the node that it dials, and has that node's address on any other. No record says which
node that was, or whom a node has masqueraded. A rule for the nodes admits everybody who reaches the Service, so it is
learned only for those that were recorded.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace

from weave_py.npc.flows.evaluation import WorkloadIndex
from weave_py.npc.flows.node_clients import Evidence, HiddenClient, has_several_nodes
from weave_py.npc.flows.records import WORLD, EndpointKind, FlowEndpoint, FlowRecord
from weave_py.npc.model.cluster import Model
from weave_py.npc.model.objects import ExposedPort, is_volatile

ANY_NODE = FlowEndpoint(EndpointKind.NODE, address=bytes(4))
_UNKNOWN = "The Services cannot be listed to find node ports: check that weave-npc's ClusterRole allows it."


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
    model: Model, candidates: Iterable[FlowRecord], exposed: Mapping[str, Collection[ExposedPort]] | None
) -> Iterator[HiddenClient]:
    """`exposed` has the ports of each namespace, if they are known."""
    workloads, named = WorkloadIndex(model), set()
    node_ports = {(one.protocol.value, one.node_port) for ports in (exposed or {}).values() for one in ports}
    for record in candidates:
        key = record.key
        if key.destination.kind is EndpointKind.NODE:
            if (key.protocol, key.port) in node_ports:
                yield HiddenClient(record, Evidence.SUSPECTED, _name_dialler(record))
            continue
        if exposed is not None and not _is_exposed(record, workloads, exposed.get(key.destination.namespace, ())):
            continue
        if exposed is not None and key.source.kind is EndpointKind.NODE and not record.to_own_node:
            yield HiddenClient(replace(record, key=key._replace(source=WORLD)), Evidence.SUSPECTED, _name_block(record))
        if (port := (key.destination, key.version, key.protocol, key.port)) not in named:
            named.add(port)
            note = _UNKNOWN if exposed is None else _name_nodes(record)
            relayed = replace(record, key=key._replace(source=ANY_NODE), to_own_node=False)
            yield HiddenClient(relayed, Evidence.SUSPECTED, note)


def _is_exposed(record: FlowRecord, workloads: WorkloadIndex, ports: Collection[ExposedPort]) -> bool:
    key = record.key
    if workloads.is_gone(key.destination):
        # Only the record knows the port's name, and it lacks the volatile labels.
        ports = [
            ExposedPort(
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


def _name_block(record: FlowRecord) -> str:
    return (
        f"{record.key.destination} may need an ipBlock for the network of its outside clients on "
        f"{record.describe_port()}: a node may have masqueraded them, so their addresses are unknown."
    )
