"""Finds a pod's workload: its namespace, a name, and the labels that its replicas and successors have too. Sans-IO."""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import lru_cache
from typing import NamedTuple

from weave_py.npc.flows.records import EndpointKind, FlowEndpoint, FlowRecord
from weave_py.npc.flows.wire import MAX_LABELS
from weave_py.npc.model.objects import Pod, is_volatile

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
    """The cache lets the records of a workload share one object."""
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


class Arrival(NamedTuple):
    """An allowed flow to a workload's port, such as `80/TCP`, from a `node`; without one, from outside the cluster."""

    server: str
    port: str
    node: str


def list_arrivals(records: Iterable[FlowRecord]) -> list[Arrival]:
    kinds = (EndpointKind.NODE, EndpointKind.ADDRESS, EndpointKind.WORLD)
    allowed = (one for one in records if one.key.source.kind in kinds and not one.key.denied)
    return sorted({Arrival(str(one.key.destination), one.describe_port(), one.key.source.name) for one in allowed})


def list_hidden_clients(
    pods: Iterable[Pod], namespace: str, arrivals: Iterable[Arrival], masquerading: Collection[Mapping[str, str]]
) -> Iterator[str]:
    """Name the flows to this namespace that will need a rule for their server's present node once the server moves.

    Each node needs a rule of its own, and a server with a pod on a second node has seen them all. Static pods are the
    control plane, which uses Services. In a cluster of one node, no policy can ever apply to such a flow.
    `masquerading` has the selectors of the Services that masquerade outside clients.
    """
    clients: defaultdict[str, set[str]] = defaultdict(set)
    servers: defaultdict[str, list[Pod]] = defaultdict(list)
    running = [pod for pod in pods if pod.node and not pod.finished]
    for pod in running if len({pod.node for pod in running}) > 1 else ():
        if pod.host_network and not pod.is_static:
            clients[str(identify_workload(pod))].add(pod.node)
        elif not pod.host_network and pod.namespace == namespace:
            servers[str(identify_workload(pod))].append(pod)
    sources: defaultdict[str, defaultdict[str, set[str]]] = defaultdict(lambda: defaultdict(set))
    for arrival in arrivals:
        sources[arrival.server][arrival.port].add(arrival.node)
    for server, replicas in sorted(servers.items()):
        node, *others = {pod.node for pod in replicas}
        if others:
            continue
        seen, remedy = sources[server], f"run a pod of {server} on another node than {node}, and learn again."
        for port in sorted({f"{number}/TCP" for pod in replicas for number in pod.probed_ports}):
            # A client's pods on other nodes would have been seen there.
            if beside := ", ".join(sorted(name for name, nodes in clients.items() if nodes - seen[port] == {node})):
                flows = f"Flows from {beside} on the host network to {server} {port}"
                yield f"{flows} would look like the kubelet's probes: {remedy}"
        if not any(selector.items() <= pod.labels.items() for selector in masquerading for pod in replicas):
            continue
        # Only the server's own node sees the clients of a node port before they are masqueraded.
        for port in sorted(port for port, nodes in seen.items() if "" in nodes and node not in nodes):
            yield f"Outside clients of {server} {port} may use a node port, and would then appear as {node}: {remedy}"
