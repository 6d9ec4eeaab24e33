"""How often and for how long the kubelet connects to a pod, according to its probes. Sans-IO."""

from collections.abc import Iterator
from dataclasses import dataclass, fields
from typing import NamedTuple

from weave_py.npc.model.objects import Document, Pod, parse_pod


class ProbeSchedule(NamedTuple):
    """Times are in seconds. A startup probe ends after its `startup_time`, which is 0 for the others."""

    port: int
    period: int
    timeout: int
    startup_time: int = 0


@dataclass(frozen=True, slots=True)
class ProbedPod(Pod):
    schedules: tuple[ProbeSchedule, ...] = ()


def parse_pod_with_schedules(document: Document) -> Pod:
    pod = parse_pod(document)
    if not pod.probed_ports:
        return pod
    inherited = {field.name: getattr(pod, field.name) for field in fields(pod)}
    return ProbedPod(**inherited, schedules=tuple(_parse_schedules(document["spec"])))


def list_schedules(pod: Pod, port: int) -> list[ProbeSchedule]:
    return [one for one in pod.schedules if one.port == port] if isinstance(pod, ProbedPod) else []


def _parse_schedules(spec: Document) -> Iterator[ProbeSchedule]:
    for container in (*(spec.get("containers") or ()), *(spec.get("initContainers") or ())):
        numbers = {one.get("name"): one.get("containerPort") for one in container.get("ports") or ()}
        for kind in ("startupProbe", "readinessProbe", "livenessProbe"):
            probe = container.get(kind) or {}
            port = (probe.get("httpGet") or probe.get("tcpSocket") or probe.get("grpc") or {}).get("port")
            if number := numbers.get(port) if isinstance(port, str) else port:
                period, timeout = probe.get("periodSeconds") or 10, probe.get("timeoutSeconds") or 1
                duration = (probe.get("failureThreshold") or 3) * period
                yield ProbeSchedule(number, period, timeout, duration if kind == "startupProbe" else 0)
