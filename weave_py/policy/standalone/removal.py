"""The steps of `helm uninstall`. The rules outlast weave-npc, and the gate would keep every later pod closed.

A hook makes the DaemonSet's container run `clean` instead, whose exit code 0 shows that its node is clean. If the hook
fails, `helm rollback` must undo that. So the pod changes only in fields that the chart declares, since Helm restores no
others. And it never gets ready, since a rolling update that is stuck on a dead node replaces only unready pods.
"""

import asyncio
import logging
import time

from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.resource import DAEMON_SETS, NODES, OTHER_ADDRESSES, POD_ADDRESSES, PODS, Object
from weave_py.shared.runtime.finding import abbreviate_names

_NAME, _NAMESPACE, _LABEL = "weave-net", "kube-system", "weave.works/standalone"
_CLEAN_ARGUMENTS = ["standalone", "clean"]
# Helm waits five minutes for a hook.
_TIMEOUT_S, _POLL_INTERVAL_S = 240.0, 1.0


async def withdraw_addresses(client: KubeClient, node: str) -> None:
    annotations = dict.fromkeys((POD_ADDRESSES, OTHER_ADDRESSES))
    await client.patch(NODES, node, {"metadata": {"annotations": annotations}}, subresource="status")


async def clean_nodes(client: KubeClient, log: logging.Logger) -> bool:
    """Make every node remove its rules, and return whether all have. Raises KubeError."""
    daemonset = await client.get(DAEMON_SETS, _NAME, _NAMESPACE)
    if _LABEL not in daemonset["spec"]["selector"]["matchLabels"]:
        log.info("the DaemonSet %s runs routers, and is left as it is", _NAME)
        return True
    if count := daemonset["status"].get("numberMisscheduled"):
        log.error(
            "a taint would keep the cleaning pod from %d of the nodes that run %s: remove it, or add a toleration to "
            "that DaemonSet, and repeat 'helm uninstall'",
            count,
            _NAME,
        )
        return False
    await client.patch_unowned(DAEMON_SETS, _NAME, _build_patch(), namespace=_NAMESPACE)
    deadline = time.monotonic() + _TIMEOUT_S
    while True:
        daemonset = await client.get(DAEMON_SETS, _NAME, _NAMESPACE)
        is_observed = daemonset["status"].get("observedGeneration") == daemonset["metadata"]["generation"]
        pods = [pod for pod in await client.list_all(PODS, _NAMESPACE) if _LABEL in pod["metadata"].get("labels", {})]
        remaining = {pod["spec"].get("nodeName") or pod["metadata"]["name"] for pod in pods if not _has_cleaned(pod)}
        if is_observed and len(pods) >= daemonset["status"]["desiredNumberScheduled"] and not remaining:
            return True
        if time.monotonic() >= deadline:
            log.error(
                "the rules remain on %s: repeat 'helm uninstall', or add --no-hooks and reboot these; the other nodes "
                "enforce no NetworkPolicy until you run 'helm rollback' with the number of the newest revision, which "
                "'helm history' shows as uninstalling (with updates.strategy=OnDelete, then delete the pods of %s)",
                abbreviate_names(sorted(remaining)) or "some nodes",
                _NAME,
            )
            return False
        await asyncio.sleep(_POLL_INTERVAL_S)


def _build_patch() -> Object:
    container = {"name": "weave-npc", "command": ["weave-kube"], "args": _CLEAN_ARGUMENTS}
    at_once = {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 0, "maxUnavailable": "100%"}}
    return {"spec": {"updateStrategy": at_once, "template": {"spec": {"containers": [container]}}}}


def _has_cleaned(pod: Object) -> bool:
    cleaners = {one["name"] for one in pod["spec"]["containers"] if one.get("args") == _CLEAN_ARGUMENTS}
    # The kubelet restarts the container, which moves its result to `lastState`.
    return any(
        one["name"] in cleaners and one.get(state, {}).get("terminated", {}).get("exitCode") == 0
        for one in pod["status"].get("containerStatuses", ())
        for state in ("state", "lastState")
    )
