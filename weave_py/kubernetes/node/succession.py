"""Replaces a node's router while both pods of a rolling update run.

With `maxSurge`, a DaemonSet deletes a node's old pod once the new one is ready, and then goes to the next node. So the
new router first takes over and passes its `trial`, and only then creates the file that its startup probe tests. A port
would prove nothing, since both pods have the host's network.

The old router must not exit, or the kubelet would restart it, and it would ask for the node in turn. It executes itself
again, keeps the descriptors, and *stands by* until the state's lock is free. It therefore resumes if the new one fails.

A predecessor that cannot hand over, such as Weave Net, ends only with its pod. The new pod then has to pass its probes
while it waits. Such a router, and any weave-npc, can fail after the old pod has ended, and the DaemonSet then goes on.
So a new router leaves a working one alone while its revision has failed on another node. One that does not work is
replaced regardless, and without a trial, since the update may be the repair.
Source: Kubernetes, "Perform a Rolling Update on a DaemonSet".
"""

import asyncio
import json
import logging
import math
import os
import signal
import sys
from collections.abc import Sequence
from typing import NoReturn

from linux import descriptors
from mesh.base.notices import Notices
from weave_py.kubernetes.node.environment import KubeEnvironment
from weave_py.kubernetes.node.node import ClusterView, read_cluster
from weave_py.kubernetes.node.peers import condition_of, get_revision, is_ready, kubelet_is_alive
from weave_py.kubernetes.node.registry import NAME, NAMESPACE
from weave_py.kubernetes.node.subcommand import find_object
from weave_py.kubernetes.node.trial import Trial, create_started_file
from weave_py.router.daemon.handover import compute_scope, query_health, request_handover
from weave_py.router.daemon.takeover import await_unlocked
from weave_py.shared.config.settings import Settings
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.kube_api.resource import NODES, PODS, Object
from weave_py.shared.store.file import derive_lock_path

# Passes the descriptors' names and numbers to the process that stands by.
_STANDBY = "WEAVE_STANDBY"
_ROUND_S = 2.0
# In so many rounds, a predecessor that was only starting has answered, its pod has been probed, and a failure on
# another node has shown.
_QUIET_ROUNDS = 6


def stand_by() -> NoReturn:
    """Replace this process, whose router has handed over, by one that waits for its successor to end."""
    kept = descriptors.list_kept()
    for numbers in kept.values():
        for number in numbers:
            os.set_inheritable(number, True)
    # The first process of a container would lose this signal until it has a handler again.
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], {**os.environ, _STANDBY: json.dumps(kept)})


def await_turn(
    environment: KubeEnvironment, config: ApiConfig | None, settings: Settings, trial: Trial, log: logging.Logger
) -> ClusterView | None:
    """Make the node's router stop, and return once none has the state. Raises HostError.

    The result is what was read of the cluster just before a handover.
    """
    prefix, kept = environment.db_prefix, os.environ.pop(_STANDBY, "")
    descriptors.begin(lambda name, numbers: None)
    descriptors.inherit(json.loads(kept or "{}"))
    descriptors.set_scope(compute_scope(settings))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
    if kept:
        log.info("Standing by until this pod is deleted")
        _await_release(prefix, math.inf)
        log.warning("the new router has ended, so this one resumes")
        trial.undo()
        return None
    obstacles, has_passed_probe = Notices(log, logging.INFO, "The update waits for %s"), False
    # The rounds for which the predecessor has had this health, and nothing has been in the way.
    health: bool | None = True
    quiet_rounds = 0 if trial.has_failed_before() else _QUIET_ROUNDS
    while not _await_release(prefix, 0):
        if health != (health := query_health(prefix)):
            quiet_rounds = 0
        obstacle, view = "", None
        if config is not None and not (health is None and has_passed_probe):
            is_due = health is not None and quiet_rounds >= _QUIET_ROUNDS
            obstacle, view = asyncio.run(_query_cluster(config, environment, needs_view=is_due))
        if obstacle and health is not False:
            obstacles.replace(obstacle)
            quiet_rounds = 0
        elif quiet_rounds < _QUIET_ROUNDS:
            quiet_rounds += 1
        elif health is not None and request_handover(prefix, settings):
            _await_release(prefix, math.inf)
            if health:
                trial.begin()
            return view
        elif health is None and not has_passed_probe:
            create_started_file(environment.started_file)
            log.info("Waiting for the end of the previous pod, whose router cannot hand over")
            has_passed_probe = True
        _await_release(prefix, _ROUND_S)
    return None


def _await_release(prefix: str, timeout: float) -> bool:
    """Return whether the state is free in time. Its router may be ours, or Weave Net's."""
    return await_unlocked([derive_lock_path(prefix), f"{prefix}data.db"], timeout)


async def _query_cluster(
    config: ApiConfig, environment: KubeEnvironment, *, needs_view: bool
) -> tuple[str, ClusterView | None]:
    """Return what the update should wait for, or else an empty text and perhaps the view."""
    try:
        async with KubeClient(config) as client:
            page = await client.list(PODS, NAMESPACE, query={"labelSelector": f"name={NAME}"}, limit=0)
            for name in list_unproven_nodes(page.get("items") or [], environment.node):
                if (node := await find_object(client, NODES, name)) and kubelet_is_alive(node):
                    return f"the new pod of {name}", None
            return "", await read_cluster(client, environment) if needs_view else None
    except KubeError as error:
        return f"the API server: {error}", None


def list_unproven_nodes(pods: Sequence[Object], own_node: str) -> list[str]:
    """Return the other nodes at which this node's newest revision is about to replace the old pod, or has failed."""
    placed = [(pod["spec"].get("nodeName", ""), pod) for pod in pods]
    own = (pod for node, pod in placed if node == own_node)
    if (newest := max(own, key=lambda pod: pod["metadata"]["creationTimestamp"], default=None)) is None:
        return []
    with_old_pod = {node for node, pod in placed if get_revision(pod) != get_revision(newest)}
    new = ((node, pod) for node, pod in placed if node != own_node and get_revision(pod) == get_revision(newest))
    return [node for node, pod in new if (is_ready(pod) if node in with_old_pod else _has_turned_unready(pod))]


def _has_turned_unready(pod: Object) -> bool:
    """Whether an unready pod has been ready.

    A DaemonSet deletes a working pod only for a ready one. So if the new pod has never been ready, the node did not
    work before the update either. Its condition then dates from before its init container ended.
    """
    ready, initialized = (condition_of(pod, kind) or {} for kind in ("Ready", "Initialized"))
    since, initialized_at = (condition.get("lastTransitionTime") or "" for condition in (ready, initialized))
    return ready.get("status") == "False" and initialized.get("status") == "True" and since > initialized_at
