"""Checks and describes the joined Kubernetes clusters, as their gateway reports them."""

import contextlib
import socket
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from weave_py.shared.runtime.check import Check, CheckedHost
from weave_py.shared.runtime.finding import Finding, Severity, pluralize
from weave_py.shared.runtime.hooks import LIST_CHECKS, LIST_NOTES
from weave_py.shared.runtime.problems import ProblemType

if TYPE_CHECKING:
    from weave_py.shared.runtime.report_types import ClusterSetReport, JoinedCluster

_RESOLV_CONF = Path("/etc/resolv.conf")
_DNS_ATTEMPTS, _DNS_TIMEOUT_S = 3, 2.0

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
CAPTURED_POLICIES = ProblemType(
    "policies-inside-aliases",
    "policy",
    Severity.WARNING,
    "an ipBlock of {policies} lies inside the alias of {clusters}",
    "if it is meant for other hosts, delete it or give that cluster another alias; "
    "if it is intended, add the first address of {aliases}, which no pod has, to the same rule as a /32 or /128",
)
CLUSTERSET_UNRESOLVED = ProblemType(
    "clusterset-unresolved",
    "cluster",
    Severity.ERROR,
    "the pods' DNS server {subject} does not resolve clusterset.local",
    "'kubectl weave doctor --fix' restores the block in CoreDNS; "
    "NodeLocal DNSCache or another server must forward that zone to the Service weave-clusterset-dns",
)
GATEWAYS_ON_ONE_NODE = ProblemType(
    "gateways-on-one-node",
    "cluster",
    Severity.WARNING,
    "both gateways run on the node {subject}, so neither can replace the other if it fails",
    "once a second node can take one: kubectl -n kube-system rollout restart deployment/weave-gateway",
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
    """Report that no gateway is active, that it has a fault, or that this node cannot route to it."""
    if (report := host.sections.get("ClusterSet")) is None:
        return
    for problem in report["Problems"]:
        yield CLUSTER_SET_FAULT.describe(problem["Reason"], remedy=problem["Remedy"])
    if report["Stale"]:
        yield NO_ACTIVE_GATEWAY.describe()
        return
    if node := report.get("SharedNode"):
        yield GATEWAYS_ON_ONE_NODE.describe(node)
    for cluster in _list_clusters(report):
        if fault := cluster.get("Problem"):
            yield JOINED_CLUSTER_FAULT.describe(
                f"cluster {cluster['Name']} {fault['Code']}", what=fault["Reason"], remedy=fault["Remedy"]
            )


def find_name_problems(host: CheckedHost) -> Iterator[Finding]:
    """Report that the names of exported Services do not resolve."""
    if (report := host.sections.get("ClusterSet")) and not report["Stale"] and (finding := probe_cluster_dns()):
        yield finding


def probe_cluster_dns() -> Finding | None:
    """Query the zone at the server that the kubelet gives to pods, the router's included. None if it resolves."""
    # Imported late, since most clusters have no gateway.
    import dnslib

    from dns.resolv_conf import parse_resolv_conf

    text = _RESOLV_CONF.read_text(errors="replace") if _RESOLV_CONF.exists() else ""
    if "search kube-system.svc." not in text or not (servers := parse_resolv_conf(text, "")):
        # The kubelet names no server.
        return None
    family = socket.AF_INET6 if ":" in servers[0].host else socket.AF_INET
    for _ in range(_DNS_ATTEMPTS):
        with contextlib.suppress(OSError, dnslib.DNSError), socket.socket(family, socket.SOCK_DGRAM) as udp:
            udp.settimeout(_DNS_TIMEOUT_S)
            udp.connect((servers[0].host, servers[0].port))
            udp.send(dnslib.DNSRecord.question("dns-version.clusterset.local", "TXT").pack())
            if dnslib.DNSRecord.parse(udp.recv(512)).rr:
                return None
    return CLUSTERSET_UNRESOLVED.describe(servers[0].host)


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


def _list_clusters(report: ClusterSetReport) -> list[JoinedCluster]:
    return [*filter(None, [report["Local"]]), *report["Others"]]


@LIST_NOTES.register
def list_notes(host: CheckedHost) -> Mapping[str, Sequence[str]]:
    return {"Clusters": describe_clusters(host)}


@LIST_CHECKS.register
def list_checks() -> tuple[Check, ...]:
    return (
        Check("cluster", find_cluster_set_problems, router=True),
        Check("cluster", find_name_problems, router=True, watched=False),
    )
