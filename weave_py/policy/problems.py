"""The problems of weave-npc, and the check by which the router's doctor fetches them from that process."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from weave_py.shared.runtime import npc_client
from weave_py.shared.runtime.check import Check, CheckedHost
from weave_py.shared.runtime.finding import RESTART_ROUTERS, Finding, Severity, abbreviate_names
from weave_py.shared.runtime.hooks import LIST_CHECKS
from weave_py.shared.runtime.problems import ProblemType, list_problems

_NPC_TIMEOUT_S = 2.0
_SEE_LOG = "see 'weave npc status' and its log"
_TRANSLATE = "translate them to NetworkPolicy or ClusterNetworkPolicy, and delete them"
_ONLY_NETWORK_POLICIES = "{objects} are not enforced, only NetworkPolicies are"

NPC_NOT_ANSWERING = ProblemType(
    "npc-not-answering",
    "policy",
    Severity.ERROR,
    "weave-npc does not answer at {path} ({failure}): pods may not start, and network policy is not kept up to date",
    "read its log: kubectl weave logs --node NODE",
    event_reason="PolicyNotEnforced",
)
NPC_NOT_STARTED = ProblemType(
    "npc-not-started",
    "policy",
    Severity.ERROR,
    "weave-npc does not run, since {path} is missing: no pod can start, and network policy may not be enforced",
    "read its log: kubectl weave logs --node NODE",
)
NODES_UNPUBLISHED = ProblemType(
    "nodes-unpublished",
    "policy",
    Severity.WARNING,
    "the pods' addresses on {nodes} are not published, so policies do not hold from a pod's start to its end: "
    "there, new and force-deleted pods can pass Deny rules",
    "upgrade weave-net on these nodes, or read the log of their weave-npc",
    event_reason="PolicyNotEnforced",
)


def _choose_unpublished_problem(status: dict[str, Any]) -> ProblemType:
    """Choose the problem for nodes that publish nothing.

    Over another network, the gate of a weave-npc that has stopped keeps new pods closed.
    """
    if not status.get("network", {}).get("closesNewPods"):
        return NODES_UNPUBLISHED
    return NODES_UNPUBLISHED._replace(
        text="weave-npc on {nodes} does not report its pods: if it has stopped, new pods there have no network; "
        "if it has not run since the boot, all are unfiltered",
        remedy="cordon these nodes, and read the log of their weave-npc; after a failed upgrade, run 'helm rollback'",
    )


def declare_failure(key: str, text: str = "{error}", remedy: str = "", summary: str = "") -> ProblemType:
    """Declare a problem that makes weave-npc unready. `key` names it in the status and the metrics."""
    what, line = f"network policy is not enforced: {text}", f"{text}: {remedy}" if remedy else text
    problem = ProblemType(f"npc-{key}", "policy", Severity.ERROR, what, remedy or _SEE_LOG, "PolicyNotEnforced")
    return problem._replace(fails_ready=True, summary=summary, group=key, line=line)


def declare_warning(key: str, text: str = "{error}", remedy: str = "", summary: str = "") -> ProblemType:
    code, line = f"npc-{key.replace(' ', '-')}", f"{text}: {remedy}" if remedy else text
    problem = ProblemType(code, "policy", Severity.WARNING, text, remedy or _SEE_LOG)
    return problem._replace(summary=summary, group=key, line=line)


UNKNOWN_NODE = declare_failure(
    "node", "the cluster has no node {node}", "HOSTNAME or --node-name must be its name there (spec.nodeName)"
)
API_UNREACHABLE = declare_failure("api", "changes of {kinds} are not received: {error}")
BRIDGE_UNFILTERED = declare_failure("bridge", summary="packets between the pods of this node pass no rule")
COMMIT_REFUSED = declare_failure("kernel", summary="the kernel refuses the new rules, so the old ones stay")
RULES_REFUSED = declare_failure("refused", summary="the kernel refuses some rules, whose pods stay isolated")
_UNTIL_RESTART = "nothing is filtered until weave-npc starts again"
CLEARED = declare_failure("cleared", "rules were removed by hand", _UNTIL_RESTART)._replace(
    remedy=f"{_UNTIL_RESTART}: {RESTART_ROUTERS}"
)
CLUSTER_POLICIES_FORBIDDEN = declare_failure(
    "cluster-policies", _ONLY_NETWORK_POLICIES, "add {rule} to the ClusterRole of weave-npc"
)._replace(text=_ONLY_NETWORK_POLICIES, fails_ready=False)
CLUSTER_POLICIES_UNREAD = CLUSTER_POLICIES_FORBIDDEN._replace(
    code="npc-cluster-policies-unread",
    text="changes of ClusterNetworkPolicies are not received: {error}",
    remedy=_SEE_LOG,
    line="",
)
FOREIGN_POLICIES_EXIST = declare_warning(
    "foreign-policies",
    "nobody enforces {objects}",
    _TRANSLATE,
)._replace(event_reason="PolicyNotEnforced", remedy=f"{_TRANSLATE} afterwards: kubectl delete {{kinds}} --all -A")
FOREIGN_POLICIES_UNREAD = declare_warning(
    "foreign-policies-unread",
    "the cluster may have policies that nobody enforces, since {resources} cannot be read",
    "apply the current manifest, whose ClusterRole may list and watch them",
)._replace(code="npc-foreign-policies-unseen")
UNCONFIRMED_NODES = declare_warning(
    "older-nodes",
    "weave-npc on {nodes} is of an older release or does not run, and may ignore cluster policies, names and audit",
    "upgrade weave-net on these nodes",
)._replace(event_reason="PolicyNotEnforced")
OWN_PODS_UNPUBLISHED = declare_warning(
    "pod-addresses", "other nodes learn late of this node's pods", "check the right to patch nodes/status ({error})"
)._replace(event_reason="PolicyNotEnforced")
PODS_UNCONFIRMED = declare_warning(
    "unconfirmed-pods", "new pods wait for their policies: {error}", "if the API server is healthy, restart weave-npc"
)
ADMISSIONS_NOT_STORED = declare_warning(
    "admitted", "{error}: a pod that has just started loses its rules for a while if weave-npc ends now"
)
DROPS_NOT_LOGGED = declare_warning("log", "{error}: drops are counted, but not logged (is ulogd running?)")
NAMES_NOT_LEARNED = declare_warning("names", "{error}; DNS works, but new addresses of names are not allowed")
DNS_SERVERS_UNKNOWN = declare_warning("dns-servers", summary="the cluster's DNS servers are unknown")
HOST_ADDRESSES_UNPUBLISHED = declare_warning(
    "node addresses", "{error}; at this node's further addresses, other nodes' pods have the rights of their nodes"
)
FLOWS_MISSING = declare_warning("flows", "{error}; flows may be missing")
FLOWS_NOT_STORED = declare_warning("flow history", summary="the history of flows cannot be read or saved")
NO_FLOW_VOLUME = declare_warning(
    "flow volume",
    "the history of flows ends when the node reboots, since the pod lacks the volume /var/lib/weave/npc and "
    "WEAVE_FLOW_HISTORY",
    "apply the current manifest",
)


def describe_problems(*, fails_ready: bool) -> dict[str, str]:
    """Return the status's `degraded` or `warnings`: the lines of the problems that are set, by key."""
    records = (record for record in list_problems() if record.type.fails_ready == fails_ready)
    return {record.type.group or record.type.code: record.line for record in records}


def encode_findings() -> list[dict[str, str]]:
    """Return the status's `problems`, from which the doctor restores the findings."""
    return [record.finding.encode_fields() for record in list_problems()]


def find_unenforced_policy(host: CheckedHost, path: str = "") -> Iterator[Finding]:
    """Report a weave-npc that does not answer, or does not enforce all policies."""
    path = path or npc_client.find_socket()
    if not Path(path).exists():
        return
    try:
        status = next(npc_client.stream_responses(path, {"ask": "status"}, _NPC_TIMEOUT_S), {})["answer"]
        findings = status["problems"]
    except (OSError, ValueError, KeyError) as failure:
        yield NPC_NOT_ANSWERING.describe(path=path, failure=failure)
        return
    yield from map(Finding.decode_fields, findings)
    if nodes := status.get("unpublishedNodes"):
        yield _choose_unpublished_problem(status).describe(nodes=abbreviate_names(nodes))


def find_missing_controller(host: CheckedHost) -> Iterator[Finding]:
    """Report that the expected weave-npc has no socket: it ends before creating one, or has been stopped."""
    cni, path = host.sections.get("CNI"), npc_client.find_socket()
    if cni and cni.get("ExpectsPolicy") and not Path(path).exists():
        yield NPC_NOT_STARTED.describe(path=path)


@LIST_CHECKS.register
def list_checks() -> tuple[Check, ...]:
    return (
        Check("policy", find_unenforced_policy),
        # The router would report this at each start, since its container starts first.
        Check("policy", find_missing_controller, watched=False),
    )
