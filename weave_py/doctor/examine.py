"""Runs the checks and prints their findings for people and for programs."""

import errno
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from linux.errors import HostError
from linux.nft.wire import NftError
from weave_py.doctor.check import Check, Host
from weave_py.doctor.checks import CHECKS, SUBJECTS
from weave_py.doctor.finding import Finding, Severity
from weave_py.log import printable


@dataclass(frozen=True, slots=True)
class Result:
    """The findings, errors first, and for each subject that could not be checked the reason."""

    findings: tuple[Finding, ...]
    not_checked: Mapping[str, str]


def examine(host: Host, checks: Sequence[Check] = CHECKS) -> Result:
    """Run every check that is possible here."""
    found: list[Finding] = []
    left_out: dict[str, str] = {}
    looked = set()
    for check in checks:
        reason = _hindrance(check, host)
        if not reason:
            try:
                found += [replace(finding, check=check.subject) for finding in check.look(host)]
                looked.add(check.subject)
                continue
            except (HostError, NftError, OSError) as error:
                reason = "needs root: run it with sudo" if _forbidden(error) else str(error)
        left_out.setdefault(check.subject, reason)
    order = (Severity.ERROR, Severity.WARNING)
    found.sort(key=lambda finding: (order.index(finding.severity), SUBJECTS.index(finding.check)))
    return Result(tuple(found), {subject: why for subject, why in left_out.items() if subject not in looked})


def _hindrance(check: Check, host: Host) -> str:
    if check.router and host.report is None:
        return "no router answers"
    return "needs root: run it with sudo" if check.root and not host.root else ""


def _forbidden(error: Exception) -> bool:
    return getattr(error, "errno", None) in (errno.EPERM, errno.EACCES)


def repair(findings: Sequence[Finding]) -> list[str]:
    """Apply the safe fixes, as root; returns a line for each result."""
    said = []
    for finding in findings:
        if finding.fix is not None:
            try:
                said.append(f"fixed: {finding.what}: {finding.fix()}")
            except (HostError, NftError, OSError) as error:
                said.append(f"not fixed: {finding.what}: {error}")
    return said


def as_rows(findings: Sequence[Finding]) -> list[dict[str, Any]]:
    """The findings as JSON objects."""
    return [
        {
            "Check": finding.check,
            "Severity": finding.severity.value,
            "What": finding.what,
            "Remedy": finding.remedy,
            "Fixable": finding.fix is not None,
        }
        for finding in findings
    ]


def as_document(result: Result, repaired: Sequence[str] = ()) -> dict[str, Any]:
    """The JSON document: findings, checked subjects, and previous repairs."""
    return {
        "Findings": as_rows(result.findings),
        "Checked": [subject for subject in SUBJECTS if subject not in result.not_checked],
        "NotChecked": dict(result.not_checked),
        "Repaired": list(repaired),
    }


def text(document: Mapping[str, Any]) -> str:
    """The text for people: repairs, two lines for each finding, checked subjects."""
    lines = [printable(line) for line in document["Repaired"]]
    for finding in document["Findings"]:
        lines.append(f"{finding['Severity']:<7} {finding['Check']}: {printable(finding['What'])}")
        lines.append(f"        remedy: {printable(finding['Remedy'])}")
        if finding["Fixable"]:
            lines.append("        or: weave doctor --fix")
    lines.append(f"checked: {', '.join(document['Checked'])}; {len(document['Findings']) or 'no'} findings")
    reasons: dict[str, list[str]] = {}
    for subject, reason in document["NotChecked"].items():
        reasons.setdefault(reason, []).append(subject)
    lines += [f"not checked: {', '.join(subjects)} ({reason})" for reason, subjects in reasons.items()]
    return "".join(f"{line}\n" for line in lines)
