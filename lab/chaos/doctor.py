"""Checks that `weave doctor` is truthful: it reports a lasting fault, and nothing once all is well."""

import json
import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from lab.chaos.cluster import Cluster, Node
from lab.chaos.plan import REMOVALS, Fault, Kind, Release, Step


class Symptom(NamedTuple):
    """A finding that a fault must cause after so many seconds, on its own host or else on another one."""

    after_s: int
    own_host: bool
    pattern: str


_PEER_AWAY = "no connection to|cannot be reached|carries no frames|is away"
_SYMPTOMS = {
    Kind.DISK_FULL: Symptom(0, True, "free on the disk"),
    Kind.CLOCK: Symptom(20, True, "the clock of"),
    **dict.fromkeys((Kind.KILL, Kind.STOP, Kind.STATE_LOST, Kind.STATE_OLD), Symptom(15, False, _PEER_AWAY)),
    # Silence takes the protocols' timeout of 60 s to be certain.
    **dict.fromkeys((Kind.SUSPEND, Kind.REBOOT), Symptom(70, False, _PEER_AWAY)),
    **dict.fromkeys((Kind.ISOLATE_HOST, Kind.CUT_INBOUND, Kind.INTERFACE_DOWN), Symptom(70, True, _PEER_AWAY)),
}
# True of the machine, whatever the mesh does.
_NO_ESP = re.compile(r"frames use sleeve.*ESP")
# History that the doctor is meant to keep, and the faults that justify it on their host.
_HISTORY = ((re.compile("another program keeps changing"), REMOVALS),)
_ORPHANS = re.compile("hold addresses, but no such containers")


def list_findings(node: Node) -> list[str]:
    """Run `weave doctor` on a host."""
    output = node.run_cli("doctor", "--json", "--db-prefix", str(node.disk / "weave"), check=False)
    return [finding["What"] for finding in json.loads(output)["Findings"]] if output else ["'weave doctor' failed"]


def check_symptom(cluster: Cluster, step: Step) -> Iterator[str]:
    """While the single fault of a step still lasts: the doctor reports it, if it has had the time to."""
    fault, symptom = step.faults[0], _SYMPTOMS.get(step.faults[0].kind)
    if len(step.faults) > 1 or symptom is None or step.seconds < symptom.after_s:
        return
    hosts = [host for host, node in cluster.nodes.items() if node.release is Release.CURRENT]
    for host in [host for host in hosts if (host == fault.host) == symptom.own_host][:1]:
        findings = list_findings(cluster.nodes[host])
        if not any(re.search(symptom.pattern, finding) for finding in findings):
            yield f"after {step.seconds} s the doctor of host {host} does not report {fault}, only {findings}"


def select_false_findings(findings: Iterable[str], past: Iterable[Fault], *, has_orphans: bool) -> list[str]:
    """The findings of a healthy host that nothing explains. `past`: the faults that it has had."""
    kinds = {fault.kind for fault in past}
    explained = [_NO_ESP, *(pattern for pattern, causes in _HISTORY if causes & kinds), *[_ORPHANS] * has_orphans]
    return [finding for finding in findings if not any(pattern.search(finding) for pattern in explained)]
