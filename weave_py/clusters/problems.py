"""Checks and describes the joined Kubernetes clusters, as their gateway reports them."""

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from weave_py.runtime.check import Check, CheckedHost
from weave_py.runtime.finding import Finding, Severity, pluralize
from weave_py.runtime.problems import ProblemType

if TYPE_CHECKING:
    from weave_py.runtime.report_types import ClusterSetReport, JoinedCluster

CLUSTER_SET_FAULT = ProblemType(
    "cluster-set-fault",
    "cluster",
    Severity.ERROR,
    "{subject}",
    "{remedy}",
    summary="the gateway or this node cannot serve the joined clusters",
)
NO_ACTIVE_GATEWAY = ProblemType(
    "no-active-gateway",
    "cluster",
    Severity.ERROR,
    "no gateway is active, so other clusters are unreachable",
    "see why its pods do not run: kubectl -n kube-system describe pods -l name=weave-gateway",
)
JOINED_CLUSTER_FAULT = ProblemType(
    "joined-cluster-fault",
    "cluster",
    Severity.ERROR,
    "{what}",
    "{remedy}",
    summary="the gateway reports a fault of one cluster",
)
OPEN_POLICIES = ProblemType(
    "policies-include-clusters",
    "policy",
    Severity.WARNING,
    "an ipBlock of {policies} includes the pods of {clusters}",
    "add {aliases} to its 'except', or to the same rule as a block of its own if that is intended",
)
GATEWAY_RULES_UNWRITTEN = ProblemType(
    "gateway-rules-unwritten",
    "cluster",
    Severity.ERROR,
    "{error}",
    "delete the gateway's pod, so that the other one takes over",
    fails_ready=True,
    summary="the gateway cannot write its packet rules or routes",
)
GATEWAY_LEASE_FAILED = ProblemType(
    "gateway-lease-failed",
    "cluster",
    Severity.WARNING,
    "Lease {subject}: {error}",
    "check the API server and the gateway's Role: kubectl get --raw /readyz",
)


def find_cluster_set_problems(host: CheckedHost) -> Iterator[Finding]:
    """No gateway is active, it reports a fault, or this node cannot route to it."""
    if (report := host.sections.get("ClusterSet")) is None:
        return
    for problem in report["Problems"]:
        yield CLUSTER_SET_FAULT.describe(problem["Reason"], remedy=problem["Remedy"])
    if report["Stale"]:
        yield NO_ACTIVE_GATEWAY.describe()
        return
    for cluster in _list_clusters(report):
        if fault := cluster.get("Problem"):
            yield JOINED_CLUSTER_FAULT.describe(
                f"cluster {cluster['Name']} {fault['Code']}", what=fault["Reason"], remedy=fault["Remedy"]
            )


def describe_clusters(host: CheckedHost) -> list[str]:
    """One line for each cluster, with its link, aliases and exports."""
    if (report := host.sections.get("ClusterSet")) is None:
        return []
    return [
        f"{cluster['Name']}{' (this cluster)' if cluster is report['Local'] else ''}: "
        f"{cluster['State']}{' (stale)' if report['Stale'] else ''}; "
        f"alias {', '.join(cluster['Aliases']) or 'none'}; "
        f"exports {pluralize(cluster['Services'], 'Service')} with {pluralize(cluster['Endpoints'], 'endpoint')}"
        for cluster in _list_clusters(report)
    ]


def _list_clusters(report: "ClusterSetReport") -> "list[JoinedCluster]":
    return [*filter(None, [report["Local"]]), *report["Others"]]


def list_notes(host: CheckedHost) -> Mapping[str, Sequence[str]]:
    return {"Clusters": describe_clusters(host)}


CHECKS = (Check("cluster", find_cluster_set_problems, router=True),)
