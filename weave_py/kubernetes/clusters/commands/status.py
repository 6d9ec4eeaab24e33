"""The output of `kubectl weave cluster status`."""

import json
from dataclasses import replace

from weave_py.kubernetes.clusters.commands.request import NOT_JOINED, StepRequest
from weave_py.kubernetes.clusters.names import GATEWAY_NAME, NAMESPACE, ClusterError
from weave_py.kubernetes.clusters.problems import probe_cluster_dns
from weave_py.kubernetes.clusters.routing import add_refusals
from weave_py.kubernetes.clusters.state import (
    ClusterSetStatus,
    ClusterStatus,
    GatewayProblem,
    State,
    encode_status,
    read_status,
)
from weave_py.shared.log import escape_unprintable
from weave_py.shared.runtime.finding import pluralize
from weave_py.shared.runtime.status_text import format_table

SEE_PODS = f"see 'kubectl -n {NAMESPACE} describe pods -l name={GATEWAY_NAME}'"
_LEAVING = GatewayProblem("leaving", "this cluster has not finished leaving", "repeat 'kubectl weave cluster leave'")


def describe_clusters(request: StepRequest) -> tuple[str, bool]:
    """The text, and whether it has a problem. Raises ClusterError."""
    if (config_map := request.find_object("ConfigMap")) is None:
        raise ClusterError(NOT_JOINED)
    if (status := read_status(config_map)) is None:
        raise ClusterError(f"no gateway has started yet: {SEE_PODS}")
    status = add_refusals(status, request.given.select_objects("Node"))
    local, others, problem = status.local, status.others, None
    pod = request.find_object("Pod", status.gateway_pod) or {}
    if not any(container.get("ready") for container in pod.get("status", {}).get("containerStatuses", ())):
        problem = GatewayProblem("no-gateway", "no gateway is active, so the table may be outdated", SEE_PODS)
        # The last gateway may have blamed the other clusters for its own end.
        others = tuple(replace(other, problem=None) for other in others)
    elif finding := probe_cluster_dns():
        problem = GatewayProblem("no-dns", finding.what, finding.remedy)
        others = tuple(replace(one, state=State.NO_DNS) if one.state is State.CONNECTED else one for one in others)
    problem = _LEAVING if local.state is State.LEFT else local.problem or problem
    status = replace(status, local=replace(local, problem=problem), others=others)
    wants_json = "--json" in request.values
    text = json.dumps(json.loads(encode_status(status)), indent=2) if wants_json else format_status(status)
    return text, bool(status.list_problems())


def format_status(status: ClusterSetStatus) -> str:
    """A row for each cluster, and a line for each problem."""
    local = status.local
    rows = [("CLUSTER", "LINK", "ALIAS", "EXPORTS"), _format_row(local, f"this cluster: {local.state}")]
    rows += [_format_row(other, other.state) for other in status.others]
    problems = [f"{name}: {problem}" for name, problem in status.list_problems()]
    return "\n".join(map(escape_unprintable, [*format_table(rows), *([""] if problems else []), *problems]))


def _format_row(cluster: ClusterStatus, link: str) -> tuple[str, str, str, str]:
    if not cluster.aliases:
        return cluster.name, link, "-", "-"
    exports = f"{pluralize(cluster.exports.services, 'Service')}, {pluralize(cluster.exports.endpoints, 'endpoint')}"
    return cluster.name, link, ",".join(map(str, cluster.aliases)), exports
