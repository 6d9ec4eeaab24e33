"""`weave-kube plugin`: the steps of `kubectl weave doctor` and `kubectl weave report --bundle` that run in the image.

Both are filters from standard input to standard output. `clusters/commands` has the steps of `kubectl weave cluster`.
"""

import json
import re
import shlex
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NotRequired, TypedDict

from weave_py import __version__
from weave_py.features import Hook
from weave_py.kubernetes.plugin_input import RUNNING_STATES, Object, PluginInputError, Section, parse_plugin_input
from weave_py.log import escape_unprintable
from weave_py.runtime.finding import RESTART_ROUTERS, Finding, Severity, abbreviate_names, choose_exit_code, pluralize
from weave_py.runtime.problems import ProblemType

# Runs the named step of `kubectl weave cluster`, and returns its exit code.
RUN_CLUSTER_STEP: Hook[Callable[[str], int]] = Hook("commands")

_USAGE = """\
Usage: weave-kube plugin summarise-doctor [--json] [--standalone] | redact | cluster <step>
These are steps of 'kubectl weave'."""
_REDACTED = "<redacted>"
_SECRET_NAME = re.compile(r"PASS|TOKEN|SECRET|KEY|CREDENTIAL|PROXY", re.IGNORECASE)
_SECRET_FLAG = re.compile(r"(?<![\w-])--?(?:password|token)(?![\w-])")
_SECRET_ASSIGNMENT = re.compile(r"\bWEAVE_PASSWORD\b")
_URL_CREDENTIALS = re.compile(r"(?<=://)[^\s/]+(?=@)")
_RESTART_ROUTER = "kubectl -n kube-system delete pod -l name=weave-net --field-selector spec.nodeName={}"
_ROUTER_REMEDIES = {
    "NoPod": "check the DaemonSet's node selector and tolerations: kubectl -n kube-system describe daemonset weave-net",
    "NodeUnreachable": "start the node and its kubelet; if it is gone permanently: kubectl delete node NODE",
    "Terminating": "wait until the pod is replaced: kubectl -n kube-system rollout status daemonset weave-net",
    "Cleaned": "finish the removal: kubectl weave uninstall",
}
_DEFAULT_ROUTER_REMEDY = (
    "read the pod's log and events: kubectl weave logs --node NODE; kubectl -n kube-system get events"
)
_NO_ROUTER = ProblemType(
    "router-not-running",
    "pod",
    Severity.ERROR,
    "no {program} runs: {state}",
    "{remedy}",
    summary="no router runs, or no weave-npc where that runs alone",
)
NO_DIAGNOSIS = ProblemType(
    "node-unseen", "pod", Severity.ERROR, "'weave doctor' did not run: {error}", _DEFAULT_ROUTER_REMEDY
)
_UNREADY = ProblemType(
    "router-not-ready",
    "pod",
    Severity.ERROR,
    "the {program} runs but is not ready",
    _DEFAULT_ROUTER_REMEDY,
    summary="the router, or weave-npc where that runs alone, is not ready",
)


class ClusterFinding(TypedDict):
    """A finding of `weave doctor`, with all nodes that have it."""

    Code: str
    Check: str
    Severity: str
    What: str
    Remedy: str
    Fixable: bool
    Nodes: list[str]


class ClusterDiagnosis(TypedDict):
    """The output of `kubectl weave doctor --json`. `NotChecked` and `Repaired` give the nodes for each line."""

    Findings: list[ClusterFinding]
    Checked: list[str]
    Nodes: list[str]
    NotChecked: dict[str, list[str]]
    Repaired: dict[str, list[str]]
    Clusters: NotRequired[list[str]]  # the joined clusters, as the first node knows them


def run_plugin_step(arguments: Sequence[str]) -> int:
    """Run a step and return its exit code."""
    try:
        match list(arguments):
            case ["summarise-doctor", *options] if set(options) <= {"--json", "--standalone"}:
                program = "policy controller" if "--standalone" in options else "router"
                diagnosis = merge_diagnoses(parse_plugin_input(sys.stdin.read()).select_sections("node"), program)
                if not diagnosis["Nodes"]:
                    raise PluginInputError("the nodes' results did not arrive: repeat 'kubectl weave doctor'")
                print(json.dumps(diagnosis, indent=2) if "--json" in options else format_diagnosis(diagnosis))
                codes = (finding["Code"] for finding in diagnosis["Findings"])
                return choose_exit_code(codes, has_gaps=bool(diagnosis["NotChecked"]))
            case ["redact"]:
                print(json.dumps(redact_secrets(list(parse_plugin_input(sys.stdin.read()).objects)), indent=2))
                return 0
            case ["cluster", "plan" | "await" | "token" | "status" as step]:
                (run_step,) = RUN_CLUSTER_STEP.load()
                return run_step(step)
            case ["--help" | "-h"]:
                print(_USAGE)
                return 0
    except PluginInputError as error:
        print(error, file=sys.stderr)
        return 1
    print(_USAGE, file=sys.stderr)
    return 2


def merge_diagnoses(nodes: Sequence[Section], program: str = "router") -> ClusterDiagnosis:
    """Merge the nodes' results of `weave doctor --json`. A node without a result is a finding, too."""
    diagnosis = ClusterDiagnosis(Findings=[], Checked=[], Nodes=[], NotChecked={}, Repaired={})
    findings: dict[tuple[str, ...], ClusterFinding] = {}
    for node in nodes:
        diagnosis["Nodes"].append(node.name)
        if document := _read_diagnosis(node):
            diagnosis["Checked"].append(node.name)
            for subject, reason in document["NotChecked"].items():
                diagnosis["NotChecked"].setdefault(f"{subject} ({reason})", []).append(node.name)
            if (version := document.get("Version", "an older release")) != __version__:
                gap = f"what only this release checks (the {program} runs {version}: finish the upgrade)"
                diagnosis["NotChecked"].setdefault(gap, []).append(node.name)
            if "Clusters" in document:
                diagnosis.setdefault("Clusters", document["Clusters"])
            for outcome in document["Repaired"]:
                diagnosis["Repaired"].setdefault(outcome, []).append(node.name)
        for finding in _list_findings(node, program):
            key = finding["Severity"], finding["Check"], finding["What"], finding["Remedy"]
            findings.setdefault(key, finding)["Nodes"].append(node.name)
    for finding in findings.values():
        if len(finding["Nodes"]) == 1:
            finding["Remedy"] = _narrow_remedy(finding["Remedy"], finding["Nodes"][0])
    # A missing router explains the findings of its peers, so it comes first.
    diagnosis["Findings"] = sorted(findings.values(), key=lambda row: (row["Severity"], row["Check"] != "pod"))
    return diagnosis


def _narrow_remedy(remedy: str, node: str) -> str:
    """Make the commands name the one affected node, and spare the other routers a restart."""
    name = shlex.quote(node)
    return remedy.replace(RESTART_ROUTERS, _RESTART_ROUTER.format(name)).replace("node NODE", f"node {name}")


def _read_diagnosis(node: Section) -> Object | None:
    """Return a node's result of `weave doctor --json`; None if it has printed anything else."""
    match document := node.document or {}:
        case {"Findings": list(rows), "NotChecked": dict(), "Repaired": list(repaired)}:
            texts = repaired, document.get("Clusters", [])
            is_valid = all(map(_is_finding, rows)) and all(map(_is_text_list, texts))
            return document if is_valid else None
    return None


def _is_finding(row: object) -> bool:
    match row:
        case {"Check": str(), "Severity": str(), "What": str(), "Remedy": str(), "Fixable": bool()}:
            return True
    return False


def _is_text_list(value: object) -> bool:
    return isinstance(value, list) and all(isinstance(item, str) for item in value)


def _list_findings(node: Section, program: str) -> Iterator[ClusterFinding]:
    def build_error(found: Finding) -> ClusterFinding:
        return ClusterFinding(
            Code=found.code,
            Check=found.check,
            Severity=found.severity.value,
            What=found.what,
            Remedy=found.remedy,
            Fixable=False,
            Nodes=[],
        )

    if node.detail not in RUNNING_STATES:
        remedy = _ROUTER_REMEDIES.get(node.detail, _DEFAULT_ROUTER_REMEDY)
        yield build_error(_NO_ROUTER.describe(program=program, state=node.detail, remedy=remedy))
    elif (document := _read_diagnosis(node)) is None:
        yield build_error(NO_DIAGNOSIS.describe(error=node.error))
    else:
        if node.detail != "Ready":
            yield build_error(_UNREADY.describe(program=program))
        for row in document["Findings"]:
            yield ClusterFinding(
                # The doctor of an older router has no codes.
                Code=str(row.get("Code", "")),
                Check=row["Check"],
                Severity=row["Severity"],
                What=row["What"],
                Remedy=row["Remedy"],
                Fixable=row["Fixable"],
                Nodes=[],
            )


def format_diagnosis(diagnosis: ClusterDiagnosis) -> str:
    """Format the diagnosis like `weave doctor`, with the nodes of each line."""

    def describe_nodes(names: list[str]) -> str:
        return "all nodes" if 1 < len(names) == len(diagnosis["Nodes"]) else abbreviate_names(names, 20)

    lines = [f"{describe_nodes(names)}: {outcome}" for outcome, names in diagnosis["Repaired"].items()]
    for finding in diagnosis["Findings"]:
        lines.append(f"{finding['Severity']:<7} {finding['Check']}: {finding['What']}")
        lines.append(f"        on: {describe_nodes(finding['Nodes'])}")
        lines.append(f"        remedy: {finding['Remedy']}")
        if finding["Fixable"]:
            lines.append("        or: kubectl weave doctor --fix")
    lines += [f"cluster {line}" for line in diagnosis.get("Clusters", ())]
    total = pluralize(len(diagnosis["Findings"]), "finding") if diagnosis["Findings"] else "no findings"
    lines.append(f"checked: {len(diagnosis['Checked'])} of {pluralize(len(diagnosis['Nodes']), 'node')}; {total}")
    lines += [f"not checked on {describe_nodes(names)}: {what}" for what, names in diagnosis["NotChecked"].items()]
    return "\n".join(map(escape_unprintable, lines))


def redact_secrets(value: Any) -> Any:
    """A copy of Kubernetes objects without the passwords and tokens in variables, arguments, URLs and annotations.

    Secrets are found by their position. Replacing the text of a password would reveal one that is a common word.
    """
    if isinstance(value, str):
        return _redact_text(value)
    if isinstance(value, list):
        # A flag's value may be the next argument.
        return [
            _REDACTED if isinstance(previous, str) and _SECRET_FLAG.fullmatch(previous) else redact_secrets(item)
            for previous, item in zip([None, *value], value, strict=False)
        ]
    if not isinstance(value, dict):
        return value
    # These annotations, of kubectl and other tools, repeat the whole object as one string.
    copy = {key: redact_secrets(item) for key, item in value.items() if not re.search(r"applied|original", key)}
    if "value" in copy and _SECRET_NAME.search(str(copy.get("name", ""))):
        copy["value"] = _REDACTED
    return copy


def _redact_text(text: str) -> str:
    """Cut a text at its first secret, whose end is unknown, since it may be quoted in any way."""
    text = _URL_CREDENTIALS.sub(_REDACTED, text)
    ends = [match.end() for pattern in (_SECRET_FLAG, _SECRET_ASSIGNMENT) if (match := pattern.search(text))]
    return f"{text[: min(ends)]} {_REDACTED}" if ends and text[min(ends) :] else text
