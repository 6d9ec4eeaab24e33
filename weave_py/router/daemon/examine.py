"""Runs the checks and applies their fixes, and formats the results as text and as JSON."""

import errno
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from typing import NotRequired, TypedDict

from linux.errors import HostError
from linux.nft.wire import NftError
from weave_py import __version__
from weave_py.router.daemon.checks import CHECKS, SUBJECTS
from weave_py.router.links.problems.paths import describe_nat
from weave_py.shared.log import escape_unprintable
from weave_py.shared.runtime.causes import is_excused, merge_findings
from weave_py.shared.runtime.check import Check, CheckedHost
from weave_py.shared.runtime.finding import Finding, FindingRow, pluralize
from weave_py.shared.runtime.hooks import LIST_NOTES

NO_ROUTER = "no router answers"


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The findings, one for each cause and errors first, and the reason for each subject that was not fully checked."""

    findings: tuple[Finding, ...]
    not_checked: Mapping[str, str]
    # What is known about this host's place in the network. It is no problem, so it does not affect the exit code.
    network: Sequence[str] = ()
    clusters: Sequence[str] = ()
    # How the flow cache differs from the plain bridge on this host. That is no problem either.
    flow_cache: Sequence[str] = ()
    docker: Sequence[str] = ()
    routes: Sequence[str] = ()
    on_kubernetes: bool = False


class DoctorDocument(TypedDict):
    """The output of `weave doctor --json`."""

    Findings: list[FindingRow]
    Checked: list[str]
    NotChecked: dict[str, str]
    Repaired: list[str]
    Version: str
    Network: NotRequired[list[str]]
    Clusters: NotRequired[list[str]]
    FlowCache: NotRequired[list[str]]
    Docker: NotRequired[list[str]]
    Routes: NotRequired[list[str]]


def run_checks(host: CheckedHost, checks: Sequence[Check] = CHECKS) -> CheckResult:
    """Run every check that is possible here."""
    findings: list[Finding] = []
    skipped: dict[str, str] = {}
    checked = set()
    for check in checks:
        reason = _reason_to_skip(check, host)
        if not reason:
            try:
                # A problem that is set in the router may also have been found by a check.
                known = {finding.what for finding in findings}
                findings += [finding for finding in check.run(host) if finding.what not in known]
                checked.add(check.subject)
                continue
            except (HostError, NftError, OSError) as error:
                is_denied = getattr(error, "errno", None) in (errno.EPERM, errno.EACCES)
                reason = "needs root: run it with sudo" if is_denied else str(error)
            except KeyError:
                # During an upgrade, the previous release's router can answer, whose report lacks some fields.
                if (version := host.sections.get("Version", __version__)) == __version__:
                    raise
                reason = f"the router runs {version}: finish the upgrade"
        if skipped.get(check.subject, NO_ROUTER) == NO_ROUTER:
            skipped[check.subject] = reason
    excused = set(host.sections.get("Excused", ()))
    findings = merge_findings([each for each in findings if not is_excused(each, excused)])
    # A newer router may know more subjects.
    ranks = {subject: rank for rank, subject in enumerate(SUBJECTS)}
    findings.sort(key=lambda finding: (not finding.is_error, -1 if finding.fault else ranks.get(finding.check, inf)))
    # Without a router, the checks of the host are all that a subject has. No other gap is made up for by them.
    gaps = {subject for subject, reason in skipped.items() if reason != NO_ROUTER or subject not in checked}
    not_checked = {subject: skipped[subject] for subject in SUBJECTS if subject in gaps}
    notes = {key: lines for read in LIST_NOTES.load() for key, lines in read(host).items()}
    return CheckResult(
        tuple(findings),
        not_checked,
        describe_nat(host),
        notes.get("Clusters", ()),
        notes.get("FlowCache", ()),
        notes.get("Docker", ()),
        notes.get("Routes", ()),
        on_kubernetes="Cluster" in (host.report or ()),
    )


def _reason_to_skip(check: Check, host: CheckedHost) -> str:
    if check.router and host.report is None:
        return NO_ROUTER
    return "needs root: run it with sudo" if check.root and not host.root else ""


def apply_fixes(findings: Sequence[Finding]) -> list[str]:
    """Apply the safe fixes, which needs root. Returns a line for each outcome."""
    outcomes = []
    for finding in findings:
        if finding.fix is not None:
            try:
                outcomes.append(f"fixed: {finding.what}: {finding.fix()}")
            except (HostError, NftError, OSError) as error:
                outcomes.append(f"not fixed: {finding.what}: {error}")
    return outcomes


def build_document(result: CheckResult, repaired: Sequence[str] = ()) -> DoctorDocument:
    """Build the JSON document. `repaired` has the outcomes of earlier fixes."""
    document: DoctorDocument = {
        "Findings": [finding.build_row() for finding in result.findings],
        "Checked": [subject for subject in SUBJECTS if subject not in result.not_checked],
        "NotChecked": dict(result.not_checked),
        "Repaired": list(repaired),
        "Version": __version__,
        "Network": list(result.network),
    }
    if result.clusters:
        document["Clusters"] = list(result.clusters)
    if result.flow_cache:
        document["FlowCache"] = list(result.flow_cache)
    if result.routes:
        document["Routes"] = list(result.routes)
    if result.docker:
        document["Docker"] = list(result.docker)
    return document


def format_document(document: DoctorDocument, *, verbose: bool = False, hidden: Collection[str] = ()) -> str:
    """Format the document as text: the fixes, two lines for each finding, the total, and what was not checked.

    `hidden` subjects do not concern this host, and are named only if a check of them alone has failed.
    """
    lines = [escape_unprintable(line) for line in document["Repaired"]]
    for finding in document["Findings"]:
        lines.append(f"{finding['Severity']:<7} {finding['Check']}: {escape_unprintable(finding['What'])}")
        lines.append(f"        remedy: {escape_unprintable(finding['Remedy'])}")
        if finding["Fixable"]:
            lines.append("        or: weave doctor --fix")
    # The kind of NAT helps to understand a finding.
    if verbose or document["Findings"]:
        lines += [f"network: {escape_unprintable(line)}" for line in document.get("Network", ())]
    if verbose:
        lines += [f"flow cache: {escape_unprintable(line)}" for line in document.get("FlowCache", ())]
        lines += [f"docker: {escape_unprintable(line)}" for line in document.get("Docker", ())]
        lines += [f"route: {escape_unprintable(line)}" for line in document.get("Routes", ())]
    lines += [f"cluster {escape_unprintable(line)}" for line in document.get("Clusters", ())]
    total = pluralize(len(document["Findings"]), "finding") if document["Findings"] else "no findings"
    lines.append(f"checked: {_join_subjects(document['Checked'], hidden)}; {total}" if verbose else total)
    reasons: dict[str, list[str]] = {}
    for subject, reason in document["NotChecked"].items():
        reasons.setdefault(reason, []).append(subject)
    lines += [f"not checked: {_join_subjects(subjects, hidden)} ({reason})" for reason, subjects in reasons.items()]
    return "".join(f"{line}\n" for line in lines)


def _join_subjects(subjects: Sequence[str], hidden: Collection[str]) -> str:
    return ", ".join([subject for subject in subjects if subject not in hidden] or subjects)
