"""The clients of node ports and load balancers, whose source address depends on where the server runs. Sans-IO.

A client keeps its address on the node that it dials, and has that node's address on any other. No record says which
node that was, or whom a node has masqueraded. A rule for the nodes admits everybody who reaches the Service, so it is
named and never learned.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace

from weave_py.npc.flows.evaluation import WorkloadIndex
from weave_py.npc.flows.node_clients import Evidence, HiddenClient, has_several_nodes
from weave_py.npc.flows.records import WORLD, EndpointKind, FlowEndpoint, FlowRecord
from weave_py.npc.model.cluster import Model
from weave_py.npc.model.objects import ExposedPort, is_volatile

_UNKNOWN = "The Services cannot be listed to find node ports: check that weave-npc's ClusterRole allows it."


def select_candidates(model: Model, records: Iterable[FlowRecord]) -> Iterator[FlowRecord]:
    """Yield the flows that may have come through a node port. From another node, a pod would have been masqueraded."""
    workloads = WorkloadIndex(model)
    for record in records if has_several_nodes(model) else ():
        clients, servers = ({pod.node for pod in workloads.list_pods(end)} for end in record.key[:2])
        if servers and (clients <= {"", *servers} or "" in servers):
            yield record


def list_node_port_clients(
    model: Model, candidates: Iterable[FlowRecord], exposed: Mapping[str, Collection[ExposedPort]] | None
) -> Iterator[HiddenClient]:
    """`exposed` has the ports of each namespace, if they are known."""
    workloads, named = WorkloadIndex(model), set()
    for record in candidates:
        key = record.key
        if exposed is not None and not _is_exposed(record, workloads, exposed.get(key.destination.namespace, ())):
            continue
        if exposed is not None and key.source.kind is EndpointKind.NODE and not record.to_own_node:
            yield HiddenClient(replace(record, key=key._replace(source=WORLD)), Evidence.SUSPECTED, _name_block(record))
        if (port := (key.destination, key.version, key.protocol, key.port)) not in named:
            named.add(port)
            note = _UNKNOWN if exposed is None else _name_nodes(record)
            yield from (HiddenClient(one, Evidence.SUSPECTED, note) for one in _list_masqueraded(model, record))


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


def _list_masqueraded(model: Model, record: FlowRecord) -> Iterator[FlowRecord]:
    """Yield the flow as each node would relay it. An address that is not known is the unspecified one."""
    for node in sorted(model.nodes):
        address = model.find_bridge_address(node, record.destination_address) or bytes(len(record.destination_address))
        key = record.key._replace(source=FlowEndpoint(EndpointKind.NODE, name=node, address=address))
        yield replace(record, key=key, source_address=address, to_own_node=False)


def _name_nodes(record: FlowRecord) -> str:
    return (
        f"A node port or load balancer leads to {record.key.destination} on {record.describe_port()}, and other nodes "
        "masquerade its clients: set externalTrafficPolicy: Local, or allow each node's address on the bridge, which "
        "admits every pod and outside client."
    )


def _name_block(record: FlowRecord) -> str:
    return (
        f"{record.key.destination} may need an ipBlock for the network of its outside clients on "
        f"{record.describe_port()}: a node may have masqueraded them, so their addresses are unknown."
    )
