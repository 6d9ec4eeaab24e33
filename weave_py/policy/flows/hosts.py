"""Presents nodes to `learn` as two workloads, since a node's own name and labels do not outlast it. Sans-IO."""

from collections.abc import Iterable
from dataclasses import replace

from weave_py.policy.flows.records import EndpointKind, FlowEndpoint, FlowRecord
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.hosts import HOSTS
from weave_py.policy.model.verdict import Ends, PolicyConnection, judge

_LABEL = "node-role.kubernetes.io/control-plane"
_CONTROL_PLANE = FlowEndpoint(EndpointKind.WORKLOAD, HOSTS, "control-plane", ((_LABEL, ""),))
_WORKERS = FlowEndpoint(EndpointKind.WORKLOAD, HOSTS, "workers")
_OPERATORS = {_CONTROL_PLANE: "Exists", _WORKERS: "DoesNotExist"}


def list_roles(model: Model) -> dict[FlowEndpoint, object]:
    """Return the roles that have nodes, each with its selector as the API writes it."""
    present = sorted({_find_role(model, name) for name in model.nodes})
    return {role: {"matchExpressions": [{"key": _LABEL, "operator": _OPERATORS[role]}]} for role in present}


def assign_roles(model: Model, records: Iterable[FlowRecord]) -> list[FlowRecord]:
    """Return the flows to nodes that need a rule, with roles in place of the nodes."""
    assigned = []
    for record in (one for one in records if one.key.destination.is_host):
        key, addresses = record.key, (record.source_address, record.destination_address)
        connection = PolicyConnection(*addresses, key.protocol, key.port)
        if judge(
            model, connection, ends=Ends(None, None, host=model.find_host(key.destination.name))
        ).ingress.exemption:
            continue
        # No selector matches an address that its node no longer has.
        is_unlisted = key.source.name in model.nodes and not model.host_of(key.source.address)
        if key.source.kind is EndpointKind.NODE and not is_unlisted:
            key = key._replace(source=_find_role(model, key.source.name))
        assigned.append(replace(record, key=key._replace(destination=_find_role(model, key.destination.name))))
    return assigned


def _find_role(model: Model, node: str) -> FlowEndpoint:
    host = model.find_host(node)
    return _CONTROL_PLANE if host and _LABEL in host.labels else _WORKERS
