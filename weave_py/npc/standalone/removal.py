"""The steps of `helm uninstall`. The rules outlast weave-npc, and the gate would keep every later pod closed.

A hook makes the DaemonSet run `clean` as an init container, so that a pod is ready when its node is clean.
"""

import asyncio
import logging
import time
from collections.abc import Iterable

from weave_py.kube.client import KubeClient
from weave_py.kube.resource import DAEMON_SETS, NODES, POD_ADDRESSES, PODS, Object
from weave_py.runtime.finding import abbreviate_names

_NAME, _NAMESPACE, _LABEL = "weave-net", "kube-system", "weave.works/standalone"
# Helm waits five minutes for a hook.
_TIMEOUT_S, _POLL_INTERVAL_S = 240.0, 1.0


async def withdraw_addresses(client: KubeClient, node: str) -> None:
    await client.patch(NODES, node, {"metadata": {"annotations": {POD_ADDRESSES: None}}}, subresource="status")


async def clean_nodes(client: KubeClient, log: logging.Logger) -> bool:
    """Make every node remove its rules, and return whether all have. Raises KubeError."""
    daemonset = await client.get(DAEMON_SETS, _NAME, _NAMESPACE)
    if _LABEL not in daemonset["spec"]["selector"]["matchLabels"]:
        log.info("the DaemonSet %s runs routers, and is left as it is", _NAME)
        return True
    if not daemonset["spec"]["template"]["spec"].get("initContainers"):
        await client.merge(DAEMON_SETS, _NAME, _build_patch(daemonset), namespace=_NAMESPACE)
    deadline = time.monotonic() + _TIMEOUT_S
    while True:
        wanted = (await client.get(DAEMON_SETS, _NAME, _NAMESPACE))["status"]["desiredNumberScheduled"]
        pods = [pod for pod in await client.list_all(PODS, _NAMESPACE) if _LABEL in pod["metadata"].get("labels", {})]
        remaining = _list_unclean_nodes(pods)
        if len(pods) >= wanted and not remaining:
            return True
        if time.monotonic() >= deadline:
            nodes = abbreviate_names(remaining) or "some nodes"
            log.error("the rules remain on %s: repeat 'helm uninstall', or add --no-hooks and reboot these", nodes)
            return False
        await asyncio.sleep(_POLL_INTERVAL_S)


def _build_patch(daemonset: Object) -> Object:
    running = daemonset["spec"]["template"]["spec"]["containers"][0]
    shared = {field: value for field, value in running.items() if field not in ("args", "ports", "readinessProbe")}
    pod = {
        "terminationGracePeriodSeconds": 1,
        "initContainers": [shared | {"name": "clean", "command": ["weave-kube", "standalone", "clean"]}],
        "containers": [shared | {"command": ["sleep", "infinity"]}],
    }
    at_once = {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 0, "maxUnavailable": "100%"}}
    return {"spec": {"updateStrategy": at_once, "template": {"spec": pod}}}


def _list_unclean_nodes(pods: Iterable[Object]) -> list[str]:
    def is_clean(pod: Object) -> bool:
        return any(one["name"] == "clean" and one["ready"] for one in pod["status"].get("initContainerStatuses", ()))

    return sorted({pod["spec"].get("nodeName") or pod["metadata"]["name"] for pod in pods if not is_clean(pod)})
