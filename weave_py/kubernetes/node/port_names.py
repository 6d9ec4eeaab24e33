"""Names the ports of pods that Weave Net started, from the API server's list of this node's pods.

CNI ADD names the port of every other pod, so the API server is asked only while an unnamed port exists.
"""

import asyncio
import contextlib
from collections.abc import Iterable, Mapping
from typing import Any

from weave_py.kubernetes.node.names import FINISHED_PHASES
from weave_py.router.bridge.ports.discovery import EXPOSED, AttachedContainer, scan_bridge
from weave_py.router.bridge.ports.pod_names import name_port
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.informer import Change, Informer, Synced
from weave_py.shared.kube_api.reflector import Key
from weave_py.shared.kube_api.resource import PODS

# A pod's status shows its address some seconds after its start. A port that is unnamed after this is not a pod's.
_STATUS_TIMEOUT_S = 120.0


async def name_existing_ports(client: KubeClient, node: str, bridge: str) -> None:
    """Name the ports that have no name now. Returns when all have one, or are not pods'. Raises HostError, OSError."""
    attached = await asyncio.to_thread(scan_bridge, bridge)
    unnamed = [container for container in attached if not container.pod and container.ident != EXPOSED]
    if not unnamed:
        return
    pods = Informer(PODS, _read_addresses, query={"fieldSelector": f"spec.nodeName={node}"})

    async def on_change(change: Change) -> None:
        nonlocal unnamed
        now = asyncio.get_running_loop().time()
        if unnamed and isinstance(change, Synced):
            deadline.reschedule(now + _STATUS_TIMEOUT_S)
        if pods.synced:
            unnamed = await asyncio.to_thread(_name_ports, unnamed, pods.objects)
            if not unnamed:
                deadline.reschedule(now)

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(None) as deadline:
            await pods.run(client, on_change)


def _read_addresses(pod: Mapping[str, Any]) -> list[str] | None:
    status = pod.get("status", {})
    if pod.get("spec", {}).get("hostNetwork") or status.get("phase") in FINISHED_PHASES:
        return None
    return [entry.get("ip") for entry in status.get("podIPs") or ()] or [status.get("podIP")]


def _name_ports(containers: Iterable[AttachedContainer], pods: Mapping[Key, list[str]]) -> list[AttachedContainer]:
    """Name each port whose address exactly one pod has, since an ended pod may still list it. Returns the others."""
    unnamed = []
    for container in containers:
        addresses = {cidr.partition("/")[0] for cidr in container.cidrs}
        names = ["/".join(key) for key, listed in pods.items() if not addresses.isdisjoint(listed)]
        if len(names) == 1:
            name_port(container.port, names[0])
        else:
            unnamed.append(container)
    return unnamed
