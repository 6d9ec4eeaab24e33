"""Checks whether a node's router can watch its Kubernetes cluster."""

from collections.abc import Iterator

from weave_py.doctor.check import CheckedHost
from weave_py.doctor.finding import Finding, error

_REMEDIES = (
    ("the cluster has no node", "set HOSTNAME from spec.nodeName, as deploy/weave-daemonset.yaml does"),
    ("certificate", "correct the certificate of the API server, or the service account's ca.crt"),
    ("(401", "delete the node's weave-net pod, so that it gets a new token"),
    ("(403", "restore the RBAC rules of the manifest: kubectl apply -f deploy/weave-daemonset.yaml"),
)
_DEFAULT_REMEDY = "check the API server and the node's connection to it: kubectl get --raw /readyz"


def find_failed_watch(host: CheckedHost) -> Iterator[Finding]:
    """The API server refuses this node or does not answer, so new and deleted nodes are not noticed."""
    problem = host.sections.get("Cluster", {}).get("Problem")
    if problem:
        remedy = next((remedy for text, remedy in _REMEDIES if text in problem), _DEFAULT_REMEDY)
        yield error(f"this node does not learn of changes in its cluster: {problem}", remedy, key="cluster")
