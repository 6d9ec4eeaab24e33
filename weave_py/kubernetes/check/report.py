"""Evaluates the probes' results and formats the table of `kubectl weave check`, without I/O."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum

from weave_py.kubernetes.check.manifest import DOMAIN_ANNOTATION
from weave_py.kubernetes.check.probes import ProbeResult, is_pod_ready
from weave_py.kubernetes.plugin_input import Object, PluginInput
from weave_py.log import escape_unprintable
from weave_py.runtime.finding import abbreviate_names, pluralize

_DOCTOR = "kubectl weave doctor"
_REMEDIES = {
    "pod": f"open TCP 6783 and UDP 6783-6784 between the nodes, and ESP with encryption; then run '{_DOCTOR}'",
    "service": "check that kube-proxy runs on the first node of each path, and that net.bridge.bridge-nf-call-iptables "
    "is 1 there",
    "dns": "check that CoreDNS runs and that its nodes are reachable: kubectl -n kube-system get pods -o wide "
    "-l k8s-app=kube-dns",
    "weavedns": "check that 'kubectl weave status dns' lists pods, that the Corefile has a block for the domain, and "
    "that port 6785 of the nodes is open; enabling WeaveDNS again restores the block and the Service",
    "mtu": "raise the MTU of the nodes' network; or set the Helm value mtu or the variable WEAVE_MTU to {mtu} or less, "
    "and recreate the pods",
    "policy": "run 'kubectl weave npc status --node NODE' for the second node of each path; check that it reaches "
    "the API server",
}


class CheckVerdict(StrEnum):
    """Only FAILED affects the exit code."""

    PASSED = "passed"
    WARNING = "warning"
    SKIPPED = "skipped"
    FAILED = "FAILED"


@dataclass(frozen=True, slots=True)
class ClusterCheck:
    """A row of the table. Its problems and their remedy follow the table."""

    title: str
    verdict: CheckVerdict
    summary: str
    problems: Sequence[str] = ()
    remedy: str = ""


# The results of the probes, by the names of the source and the target pod.
_Results = Mapping[tuple[str, str], Sequence[ProbeResult]]


def evaluate_checks(given: PluginInput, mesh: Object | None) -> list[ClusterCheck]:
    """The rows of the table. `mesh` is the document of `/status/mesh`, if the router answered."""
    pods = given.select_objects("Pod")
    nodes = {pod["metadata"]["name"]: pod["spec"]["nodeName"] for pod in pods}
    results: dict[tuple[str, str], list[ProbeResult]] = {}
    for section in given.select_sections("pod"):
        for result in (section.document or {}).get("Results", ()):
            results.setdefault((section.name, result["Target"]), []).append(result)
    # A broken path would fail every further probe, and suggest remedies that do not help.
    working = {
        path: rows for path, rows in results.items() if not any(row["Check"] == "pod" and row["Error"] for row in rows)
    }
    domain = next((pod["metadata"].get("annotations", {}).get(DOMAIN_ANNOTATION) for pod in pods), None)
    return [
        _evaluate_routers(given),
        _evaluate_links(mesh, set(nodes.values())),
        _evaluate_pods(given),
        _evaluate_probes("pod to pod", "pod", results, nodes),
        _evaluate_probes("Service", "service", working, nodes),
        _evaluate_probes("cluster DNS", "dns", results, nodes),
        _evaluate_probes(domain, "weavedns", results, nodes)
        if domain
        else ClusterCheck("weave.local", CheckVerdict.SKIPPED, "WeaveDNS is off"),
        _evaluate_probes("MTU", "mtu", working, nodes),
        _evaluate_probes("network policy", "policy", working, nodes)
        if given.select_objects("NetworkPolicy")
        else ClusterCheck("network policy", CheckVerdict.SKIPPED, "network policy is off"),
    ]


def _group_problems(problems: Iterable[tuple[str, str]]) -> list[str]:
    """Turn pairs of a place and an error into a line for each error."""
    places: dict[str, dict[str, None]] = {}
    for place, error in problems:
        places.setdefault(error, {})[place] = None
    return [f"{abbreviate_names(list(names))}: {error}" for error, names in places.items()]


def _build_check(title: str, summary: str, problems: Sequence[tuple[str, str]], remedy: str) -> ClusterCheck:
    if not problems:
        return ClusterCheck(title, CheckVerdict.PASSED, summary)
    return ClusterCheck(title, CheckVerdict.FAILED, summary, _group_problems(problems), remedy)


def _evaluate_routers(given: PluginInput) -> ClusterCheck:
    nodes = given.select_sections("node")
    problems = [(node.name, node.detail) for node in nodes if node.detail != "Ready"]
    summary = f"ready on {len(nodes) - len(problems)} of {pluralize(len(nodes), 'node')}"
    return _build_check("routers", summary, problems, _DOCTOR)


def _evaluate_links(mesh: Object | None, nodes: set[str]) -> ClusterCheck:
    """A poor or broken link is only a warning, since frames may still pass over sleeve or through a relay."""
    if mesh is None:
        return ClusterCheck("links", CheckVerdict.WARNING, "unknown", ["the router did not describe the mesh"], _DOCTOR)
    nicknames = {node["Name"]: node["NickName"] for node in mesh["Nodes"] if node["NickName"] in nodes}
    links = [link for link in mesh["Links"] if link["One"] in nicknames and link["Other"] in nicknames]
    if not links:
        return ClusterCheck("links", CheckVerdict.SKIPPED, "none between the tested nodes")
    problems = [
        (
            " <-> ".join(sorted((nicknames[link["One"]], nicknames[link["Other"]]))),
            ": ".join(filter(None, (link["State"], link["Reason"]))),
        )
        for link in links
        if link["State"] != "well"
    ]
    summary = f"{len(links) - len(problems)} of {len(links)} use their best data path without losses"
    if problems:
        return ClusterCheck("links", CheckVerdict.WARNING, summary, _group_problems(problems), _DOCTOR)
    return ClusterCheck("links", CheckVerdict.PASSED, summary)


def _evaluate_pods(given: PluginInput) -> ClusterCheck:
    pods = given.select_objects("Pod")
    problems = {}
    for pod in pods:
        name = pod["metadata"]["name"]
        sections = [section for section in given.select_sections("pod") if section.name == name]
        errors = [section.error for section in sections if section.document is None]
        if not is_pod_ready(pod):
            problems[name] = pod["spec"]["nodeName"], _explain_unready_pod(pod, given.select_objects("Event"))
        elif errors or not sections:
            problems[name] = pod["spec"]["nodeName"], f"its probes did not run: {errors[0] if errors else 'no output'}"
    if len(pods) < 2:
        return ClusterCheck(
            "test pods", CheckVerdict.FAILED, f"{len(pods)} exist", ["test pods were deleted"], "repeat the check"
        )
    nodes = sorted({pod["spec"]["nodeName"] for pod in pods})
    summary = f"{len(pods) - len(problems)} of {len(pods)} run, on {abbreviate_names(nodes)}"
    remedy = f"{_DOCTOR}; if the nodes are only slow, raise --timeout"
    return _build_check("test pods", summary, list(problems.values()), remedy)


def _explain_unready_pod(pod: Object, events: Sequence[Object]) -> str:
    status = pod.get("status", {})
    messages = [event["message"] for event in events if event["involvedObject"].get("name") == pod["metadata"]["name"]]
    return str(status.get("message") or (messages[-1] if messages else f"not ready in time ({status.get('phase')})"))


def _evaluate_probes(title: str, check: str, results: _Results, nodes: Mapping[str, str]) -> ClusterCheck:
    rows = [(path, row) for path, path_rows in results.items() for row in path_rows if row["Check"] == check]
    if not rows:
        return ClusterCheck(title, CheckVerdict.SKIPPED, "no two test pods reach each other")
    is_lookup = check in ("dns", "weavedns")
    problems = [
        (f"from {nodes[source]}" if is_lookup else f"{nodes[source]} -> {nodes[target]}", row["Error"])
        for (source, target), row in rows
        if row["Error"]
    ]
    summary = f"{len(rows) - len(problems)} of {pluralize(len(rows), 'lookup' if is_lookup else 'path')}"
    mtu = min((row["MTU"] for _, row in rows if row["MTU"]), default=0)
    if mtu and not problems:
        summary += f" carry {mtu} bytes"
    was_measured = any(row["Error"] and row["MTU"] for _, row in rows)
    remedy = _DOCTOR if check == "mtu" and not was_measured else _REMEDIES[check].format(mtu=mtu)
    return _build_check(title, summary, problems, remedy)


def format_checks(checks: Sequence[ClusterCheck]) -> str:
    """The table, followed by the problems and the remedy of each row that has some."""
    width = max(len(check.title) for check in checks)
    lines = [f"{'CHECK':<{width}}  {'RESULT':<7}  DETAILS"]
    lines += [f"{check.title:<{width}}  {check.verdict:<7}  {check.summary}" for check in checks]
    for check in checks:
        if check.problems:
            lines += ["", f"{check.title}:", *(f"  {line}" for line in check.problems), f"  remedy: {check.remedy}"]
    return "\n".join(map(escape_unprintable, lines))
