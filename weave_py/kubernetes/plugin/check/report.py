"""Evaluates the probes' results and formats the table of `kubectl weave check`, without I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum

from weave_py.kubernetes.plugin.check.causes import DOCTOR, POD_START_SUBJECTS, PROBE_KINDS, RAISE_MTU, select_causes
from weave_py.kubernetes.plugin.check.manifest import DOMAIN_ANNOTATION, POD_LABEL, get_host_port
from weave_py.kubernetes.plugin.diagnosis import NO_DIAGNOSIS, ClusterFinding, describe_other_release, merge_diagnoses
from weave_py.kubernetes.plugin.node_output import ProbeResult, read_probe_results
from weave_py.kubernetes.plugin.objects import Object, is_pod_ready
from weave_py.kubernetes.plugin.plugin_input import PluginInput
from weave_py.kubernetes.plugin.terminal import escape_line
from weave_py.shared.runtime.finding import EXIT_UNSEEN, abbreviate_names, pluralize

# The doctor's findings about what no probe can show.
GAP_CODES = {
    NO_DIAGNOSIS.code,
    "nodes-unpublished",
    "npc-cluster-policies",
    "npc-cluster-policies-unread",
    "npc-foreign-policies",
    "npc-foreign-policies-unseen",
    "npc-older-nodes",
}
_IPV6_MIN_MTU = 1280


class CheckVerdict(str, Enum):
    """A row's verdict. SKIPPED: there is nothing to test, or another row has the cause. UNKNOWN: a test is missing."""

    PASSED = "passed"
    WARNING = "warning"
    SKIPPED = "skipped"
    UNKNOWN = "unknown"
    FAILED = "FAILED"


@dataclass(frozen=True)
class ClusterCheck:
    """A row of the table. Its problems and their remedy follow the table."""

    title: str
    verdict: CheckVerdict
    summary: str
    problems: Sequence[str] = ()
    remedy: str = ""
    causes: Sequence[ClusterFinding] = ()


# The results of the probes, by the names of the source and the target pod.
_Results = Mapping[tuple[str, str], Sequence[ProbeResult]]


def report_checks(
    given: PluginInput, mesh: Object | None, version: str, *, is_standalone: bool, guards_nodes: bool
) -> tuple[str, int]:
    """Return the output and the exit code of `kubectl weave check`. `version` is the newest router's release."""
    checks = evaluate_checks(given, mesh, version)
    if guards_nodes:
        checks = excuse_guarded_ports(checks)
    if is_standalone:
        checks = omit_routers(checks)
    return format_checks(checks), compute_exit_code(checks)


def evaluate_checks(given: PluginInput, mesh: Object | None, version: str) -> list[ClusterCheck]:
    """Return the rows of the table. `mesh` is the document of `/status/mesh`, if the router answered."""
    pods = given.select_objects("Pod")
    nodes = {pod["metadata"]["name"]: pod["spec"]["nodeName"] for pod in pods}
    results = _collect_results(given, nodes)
    findings = merge_diagnoses(given.select_sections("doctor"), version)["Findings"]
    rows = {check: _evaluate_probes(check, results, nodes, findings) for check in PROBE_KINDS}
    if domain := next((pod["metadata"].get("annotations", {}).get(DOMAIN_ANNOTATION) for pod in pods), None):
        rows["weavedns"] = replace(rows["weavedns"], title=domain)
    else:
        rows["weavedns"] = ClusterCheck(rows["weavedns"].title, CheckVerdict.SKIPPED, "WeaveDNS is off")
    if not any(row["Check"] == "host-port" for path_rows in results.values() for row in path_rows):
        # Pod Security forbids host ports in many healthy clusters, so this is no gap.
        reason = rows["host-port"].summary if any(map(get_host_port, pods)) else "the test pods were not allowed any"
        rows["host-port"] = ClusterCheck(rows["host-port"].title, CheckVerdict.SKIPPED, reason)
    if not given.select_objects("NetworkPolicy"):
        for check in ("policy", "service-policy"):
            rows[check] = ClusterCheck(rows[check].title, CheckVerdict.SKIPPED, "network policy is off")
        if rows["service-source"].verdict is CheckVerdict.FAILED:
            rows["service-source"] = replace(rows["service-source"], verdict=CheckVerdict.WARNING)
    links = _evaluate_links(mesh, set(nodes.values()))
    if gaps := _list_gaps(given, findings, version):
        rows["coverage"] = ClusterCheck("coverage", CheckVerdict.UNKNOWN, "incomplete", gaps, DOCTOR)
    return [_evaluate_routers(given), links, _evaluate_pods(given, findings), *rows.values()]


def excuse_guarded_ports(checks: Sequence[ClusterCheck]) -> list[ClusterCheck]:
    """Adapt the table to policies for nodes, which may close their ports to the test pods on purpose."""
    titles = PROBE_KINDS["node-port"].title, PROBE_KINDS["host-port"].title
    remedy = "none if a policy for nodes closes these ports to pods; see: kubectl weave npc flows --denied"
    return [
        replace(row, verdict=CheckVerdict.UNKNOWN, remedy=remedy)
        if row.title in titles and row.verdict is CheckVerdict.FAILED and not row.causes
        else row
        for row in checks
    ]


def omit_routers(checks: Sequence[ClusterCheck]) -> list[ClusterCheck]:
    """Adapt the table to weave-npc on another plugin's network."""
    daemons, _links, *others = checks
    remedies = {
        PROBE_KINDS["pod"].title: "see 'kubectl weave npc drops', and the routes and logs of the network plugin",
        PROBE_KINDS["mtu"].title: f"{RAISE_MTU}, or lower that of the network plugin",
    }
    rows = (row for row in others if row.title not in (PROBE_KINDS["weavedns"].title, PROBE_KINDS["host-port"].title))
    return [
        replace(daemons, title="weave-npc"),
        *(replace(row, remedy=remedies.get(row.title, row.remedy)) for row in rows),
    ]


def compute_exit_code(checks: Sequence[ClusterCheck]) -> int:
    verdicts = {check.verdict for check in checks}
    if CheckVerdict.FAILED in verdicts:
        return 1
    return EXIT_UNSEEN if CheckVerdict.UNKNOWN in verdicts else 0


def _collect_results(given: PluginInput, nodes: Mapping[str, str]) -> _Results:
    sections, flows = given.select_sections("pod"), given.select_sections("flow")
    # A flow proves something only if every pod has sent it both before and after the replacement.
    is_complete = all(map(read_probe_results, flows))
    if is_complete and {section.detail for section in flows} == {"before", "after"}:
        sections += flows
    results: dict[tuple[str, str], list[ProbeResult]] = {}
    for section in sections:
        for result in read_probe_results(section) or ():
            if result["Target"] in nodes:
                results.setdefault((section.name, result["Target"]), []).append(result)
    return results


def _group_problems(problems: Iterable[tuple[str, str]]) -> list[str]:
    """Turn pairs of a place and an error into a line for each error."""
    places: dict[str, dict[str, None]] = {}
    for place, error in problems:
        places.setdefault(error, {})[place] = None
    return [f"{abbreviate_names(list(names))}: {error}" for error, names in places.items()]


def _list_gaps(given: PluginInput, findings: Sequence[ClusterFinding], version: str) -> list[str]:
    """Name the unenforced policies and the nodes of another release, with which all probes may pass."""
    gaps = [(node, row["What"]) for row in findings if row["Code"] in GAP_CODES for node in row["Nodes"]]
    for node in given.select_sections("doctor"):
        if node.document and (other := describe_other_release(node, version)):
            gaps.append((node.name, f"the router runs {other}: finish the upgrade"))
    return _group_problems(gaps)


def _build_check(title: str, summary: str, problems: Sequence[tuple[str, str]], remedy: str) -> ClusterCheck:
    if not problems:
        return ClusterCheck(title, CheckVerdict.PASSED, summary)
    return ClusterCheck(title, CheckVerdict.FAILED, summary, _group_problems(problems), remedy)


def _evaluate_routers(given: PluginInput) -> ClusterCheck:
    nodes = given.select_sections("node")
    problems = [(node.name, node.detail) for node in nodes if node.detail != "Ready"]
    summary = f"ready on {len(nodes) - len(problems)} of {pluralize(len(nodes), 'node')}"
    return _build_check("routers", summary, problems, DOCTOR)


def _evaluate_links(mesh: Object | None, nodes: set[str]) -> ClusterCheck:
    """A poor or broken link is only a warning, since frames may still pass over sleeve or through a relay."""
    if mesh is None:
        return ClusterCheck("links", CheckVerdict.UNKNOWN, "unknown", ["the router did not describe the mesh"], DOCTOR)
    nicknames = {node["Name"]: node["NickName"] for node in mesh["Nodes"] if node["NickName"] in nodes}
    if absent := sorted(nodes - set(nicknames.values())):
        problem = f"the router knows no peer named {abbreviate_names(absent)}"
        return ClusterCheck("links", CheckVerdict.UNKNOWN, "unknown", [problem], DOCTOR)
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
        return ClusterCheck("links", CheckVerdict.WARNING, summary, _group_problems(problems), DOCTOR)
    return ClusterCheck("links", CheckVerdict.PASSED, summary)


def _evaluate_pods(given: PluginInput, findings: Sequence[ClusterFinding]) -> ClusterCheck:
    pods = given.select_objects("Pod")
    problems = {}
    for pod in pods:
        name = pod["metadata"]["name"]
        sections = [section for section in given.select_sections("pod") if section.name == name]
        errors = [section.error for section in sections if read_probe_results(section) is None]
        if not is_pod_ready(pod):
            problems[name] = pod["spec"]["nodeName"], _explain_unready_pod(pod, given.select_objects("Event"))
        elif errors or not sections:
            problems[name] = pod["spec"]["nodeName"], f"its probes did not run: {errors[0] if errors else 'no output'}"
    created = {service["spec"]["selector"][POD_LABEL] for service in given.select_objects("Service")}
    if len(pods) < max(2, len(created)):
        return ClusterCheck(
            "test pods", CheckVerdict.FAILED, f"{len(pods)} exist", ["test pods were deleted"], "repeat the check"
        )
    nodes = sorted({pod["spec"]["nodeName"] for pod in pods})
    summary = f"{len(pods) - len(problems)} of {len(pods)} run, on {abbreviate_names(nodes)}"
    remedy = f"{DOCTOR}; if the nodes are only slow, raise --timeout"
    # A sample is no gap: a healthy cluster of any size must exit with 0.
    if untested := [node.name for node in given.select_sections("node") if node.name not in nodes]:
        summary += f"; not tested: {abbreviate_names(untested)}"
    check = _build_check("test pods", summary, list(problems.values()), remedy)
    unready = {pod["spec"]["nodeName"] for pod in pods if not is_pod_ready(pod)}
    if problems and not unready:
        return replace(check, verdict=CheckVerdict.UNKNOWN)
    return replace(check, causes=select_causes(findings, POD_START_SUBJECTS, unready))


def _explain_unready_pod(pod: Object, events: Sequence[Object]) -> str:
    status = pod.get("status", {})
    messages = [event["message"] for event in events if event["involvedObject"].get("name") == pod["metadata"]["name"]]
    return str(status.get("message") or (messages[-1] if messages else f"not ready in time ({status.get('phase')})"))


def _evaluate_probes(
    check: str, results: _Results, nodes: Mapping[str, str], findings: Sequence[ClusterFinding]
) -> ClusterCheck:
    kind = PROBE_KINDS[check]
    is_lookup = check in ("dns", "weavedns")
    every_row = [(path, row) for path, path_rows in results.items() for row in path_rows]
    broken = {path for path, row in every_row if row["Error"] and row["Check"] in kind.prerequisites}
    if is_lookup or check == "flow":
        # These depend on other paths from their source than that to their target.
        sources = {source for source, _ in broken}
        broken = {path for path in results if path[0] in sources}
    elif check in ("node-port", "host-port"):
        # The port on the target's node needs that node's proxy, which the reverse path tests.
        broken |= {(target, source) for source, target in broken}
    rows = [(path, row) for path, row in every_row if row["Check"] == check and path not in broken]
    if not rows and (broken or not results):
        return ClusterCheck(kind.title, CheckVerdict.SKIPPED, "it depends on a row that did not pass")
    if not rows:
        return ClusterCheck(kind.title, CheckVerdict.UNKNOWN, kind.gap)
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
    failed = [(nodes[source], nodes[target]) for (source, target), row in rows if row["Error"]]
    if not failed:
        # A flow leads only to the endpoints of its Service. All other probes take every path.
        expected = {path for path, row in every_row if row["Check"] == "pod" and check != "flow"}
        if missing := expected - broken - {path for path, _ in rows}:
            paths = abbreviate_names(sorted({f"{nodes[source]} -> {nodes[target]}" for source, target in missing}))
            return ClusterCheck(kind.title, CheckVerdict.UNKNOWN, f"{summary}; not tested: {paths}")
        return ClusterCheck(kind.title, CheckVerdict.PASSED, summary)
    template = kind.remedy
    if check == "mtu" and (not was_measured or mtu < _IPV6_MIN_MTU):
        # A smaller MTU would turn off IPv6 in pods.
        template = RAISE_MTU if was_measured else DOCTOR
    remedy = template.format(mtu=mtu, source=failed[0][0], target=failed[0][1])
    causes = select_causes(findings, kind.subjects, {node for path in failed for node in path})
    return ClusterCheck(kind.title, CheckVerdict.FAILED, summary, _group_problems(problems), remedy, causes)


def format_checks(checks: Sequence[ClusterCheck]) -> str:
    """Format the table, followed by the problems and the remedy of each row that has some."""
    width = max(len(check.title) for check in checks)
    lines = [f"{'CHECK':<{width}}  {'RESULT':<7}  DETAILS"]
    lines += [f"{check.title:<{width}}  {check.verdict.value:<7}  {check.summary}" for check in checks]
    for check in checks:
        if check.problems:
            lines += ["", f"{check.title}:", *(f"  {line}" for line in check.problems)]
            for cause in check.causes:
                lines.append(f"  likely cause, on {abbreviate_names(cause['Nodes'])}: {cause['What']}")
                lines.append(f"  remedy: {cause['Remedy']}")
            lines.append(f"  {'otherwise' if check.causes else 'remedy'}: {check.remedy}")
    return "\n".join(map(escape_line, lines))
