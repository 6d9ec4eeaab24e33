"""Finds a pod's workload: its namespace, a name, and the labels that its replicas and successors have too. Sans-IO."""

import re
from functools import lru_cache

from weave_py.policy.flows.records import EndpointKind, FlowEndpoint
from weave_py.policy.flows.wire import MAX_LABELS
from weave_py.policy.model.objects import Pod, is_volatile

_NAME_LABELS = ("app.kubernetes.io/name", "app", "k8s-app", "name", "run")
# A CronJob's Jobs end in their scheduled time, in minutes since 1970.
_SCHEDULED_TIME = re.compile(r"-\d{8,}$")
# The API server cuts the prefix of a generated name, to make room for the random characters.
MAX_NAME_PREFIX, _RANDOM_CHARACTERS = 58, 5


def identify_workload(pod: Pod) -> FlowEndpoint:
    labels = tuple(sorted(pair for pair in pod.labels.items() if not is_volatile(pair[0])))[:MAX_LABELS]
    own_names = (*(pod.labels.get(key) for key in _NAME_LABELS), *(value for _, value in labels))
    name = name_controller(pod) or next(filter(None, own_names), pod.name)
    return _make_workload(pod.namespace, name, labels)


@lru_cache(maxsize=4096)
def _make_workload(namespace: str, name: str, labels: tuple[tuple[str, str], ...]) -> FlowEndpoint:
    """Return a workload's endpoint. The cache lets all its records share one object."""
    return FlowEndpoint(EndpointKind.WORKLOAD, namespace, name, labels)


def name_controller(pod: Pod) -> str:
    """The name of the pod's Job, CronJob, Deployment, StatefulSet or DaemonSet, by their conventions for pod names."""
    if job := pod.labels.get("batch.kubernetes.io/job-name") or pod.labels.get("job-name"):
        return _SCHEDULED_TIME.sub("", job)
    if template := pod.labels.get("pod-template-hash"):
        return pod.name.rpartition(f"-{template}-")[0] or _recover_cut_name(pod.name, f"-{template}")
    if "pod-template-generation" in pod.labels and (name := _recover_cut_name(pod.name, "-")):
        return name
    return pod.name.rpartition("-")[0] if "controller-revision-hash" in pod.labels else ""


def _recover_cut_name(pod_name: str, suffix: str) -> str:
    """Return the prefix of a generated name of full length, without what is left of its `suffix`; else nothing."""
    if len(pod_name) != MAX_NAME_PREFIX + _RANDOM_CHARACTERS:
        return ""
    prefix = pod_name[:MAX_NAME_PREFIX]
    name, dash, rest = prefix.rpartition("-")
    return name if dash and suffix.startswith(dash + rest) else prefix
