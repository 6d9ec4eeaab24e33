"""Finds a pod's workload: its namespace, a name, and the labels that its replicas and successors have too. Sans-IO."""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import lru_cache

from weave_py.npc.flows.records import EndpointKind, FlowEndpoint
from weave_py.npc.flows.wire import MAX_LABELS
from weave_py.npc.model.objects import Pod

# Labels that belong to one pod, one run, one place or one release.
_VOLATILE = re.compile(
    r"(.*/)?(version|chart|controller-uid|job-name|job-completion-index|pod-name|pod-index|pod-template-generation)"
    r"|.*-hash|topology\.kubernetes\.io/.*"
)
_NAME_LABELS = ("app.kubernetes.io/name", "app", "k8s-app", "name", "run")
# A CronJob's Jobs end in their scheduled time, in minutes since 1970.
_SCHEDULED_TIME = re.compile(r"-\d{8,}$")


def identify_workload(pod: Pod) -> FlowEndpoint:
    labels = tuple(sorted(pair for pair in pod.labels.items() if not is_volatile(pair[0])))[:MAX_LABELS]
    own_names = (*(pod.labels.get(key) for key in _NAME_LABELS), *(value for _, value in labels))
    name = name_controller(pod) or next(filter(None, own_names), pod.name)
    return _make_workload(pod.namespace, name, labels)


@lru_cache(maxsize=1024)
def is_volatile(label: str) -> bool:
    return bool(_VOLATILE.fullmatch(label))


@lru_cache(maxsize=4096)
def _make_workload(namespace: str, name: str, labels: tuple[tuple[str, str], ...]) -> FlowEndpoint:
    """The cache lets the records of a workload share one object."""
    return FlowEndpoint(EndpointKind.WORKLOAD, namespace, name, labels)


def name_controller(pod: Pod) -> str:
    """The name of the pod's Job, CronJob, Deployment, StatefulSet or DaemonSet, by their conventions for pod names."""
    if job := pod.labels.get("batch.kubernetes.io/job-name") or pod.labels.get("job-name"):
        return _SCHEDULED_TIME.sub("", job)
    if template := pod.labels.get("pod-template-hash"):
        return pod.name.rpartition(f"-{template}-")[0]
    return pod.name.rpartition("-")[0] if "controller-revision-hash" in pod.labels else ""


def list_hidden_clients(pods: Iterable[Pod], namespace: str) -> Iterator[str]:
    """Name the host-network workloads whose flows to this namespace would all have looked like the kubelet's probes.

    If either end has a pod on a second node, the flow shows there. Static pods are the control plane, which uses
    Services. In a cluster of one node, no policy can ever apply to such a flow.
    """
    nodes: defaultdict[str, set[str]] = defaultdict(set)
    ports: defaultdict[str, set[int]] = defaultdict(set)
    clients = set()
    running = [pod for pod in pods if pod.node and not pod.finished]
    for pod in running if len({pod.node for pod in running}) > 1 else ():
        if pod.host_network and not pod.is_static:
            clients.add(name := str(identify_workload(pod)))
        elif not pod.host_network and pod.namespace == namespace and pod.probed_ports:
            ports[name := str(identify_workload(pod))].update(pod.probed_ports)
        else:
            continue
        nodes[name].add(pod.node)
    for server in sorted(one for one in ports if len(nodes[one]) == 1):
        if beside := ", ".join(sorted(one for one in clients if nodes[one] == nodes[server])):
            probed = ", ".join(f"{port}/TCP" for port in sorted(ports[server]))
            yield (
                f"Flows from {beside} on the host network to {server} {probed} would look like the kubelet's probes: "
                f"run a pod of {server} on another node than {min(nodes[server])}, and learn again."
            )
