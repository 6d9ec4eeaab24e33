"""Keeps pods off a node whose router does not run yet, or has failed, and reports why to the cluster.

A new node becomes Ready as soon as the init container has installed the CNI configuration, which is before the router
runs. So the init container first sets the condition NetworkUnavailable, which the router clears. The API client is
imported late, so that an update of the pod does not take longer.
"""

import logging
import os
import socket
import time
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from linux.netlink.links import link_exists
from weave_py.router.cni.install import CONFIGURATION
from weave_py.shared.config.flags import Flags

if TYPE_CHECKING:
    from weave_py.shared.kube_api.client import KubeClient

# Where the manifest's probes reach a router.
_ROUTER_ADDRESS, _ROUTER_TIMEOUT_S = ("127.0.0.1", 6784), 1.0


def mark_new_node(environment: Mapping[str, str], log: logging.Logger) -> None:
    """Set the condition, unless a router has run on this node. A failure is only logged: the router tries again."""
    default_directory = Path(environment.get("HOST_ROOT", "/host") or "/") / "etc/cni/net.d"
    configuration = Path(environment.get("WEAVE_CNI_CONF_DIR") or default_directory) / CONFIGURATION
    node = _find_node_name(environment)
    if not node or os.path.exists(configuration) or link_exists(str(Flags.bridge.default)):
        return
    from weave_py.kubernetes.node.node_status import NOT_STARTED, patch_condition

    if error := _attempt_requests(lambda client: patch_condition(client, node, NOT_STARTED, time.time)):
        log.warning("unable to set the condition of node %s: %s", node, error)
    else:
        log.info("Node %s takes no pods until its router can give addresses", node)


def report_failure(environment: Mapping[str, str], cause: str, log: logging.Logger) -> None:
    """Write why this container ends as an Event, and as the condition unless the node's old pod still has a router."""
    node = _find_node_name(environment)
    if not node:
        return
    from weave_py.kubernetes.node.node_status import FAILED, Condition, patch_condition
    from weave_py.shared.kube_api.events import EventRecorder

    async def write_failure(client: KubeClient) -> None:
        if not _is_router_listening():
            await patch_condition(client, node, Condition(FAILED, cause), time.time)
        events = EventRecorder(node, log)
        events.record_node_event(FAILED, cause)
        await events.flush(client)

    if error := _attempt_requests(write_failure):
        log.debug("unable to report the failure to the cluster: %s", error)


def _find_node_name(environment: Mapping[str, str]) -> str:
    """This node's name; empty if there is no cluster."""
    has_cluster = environment.get("KUBERNETES_SERVICE_HOST") or environment.get("WEAVE_KUBE_API")
    return environment.get("HOSTNAME", "") if has_cluster else ""


def _is_router_listening() -> bool:
    try:
        socket.create_connection(_ROUTER_ADDRESS, _ROUTER_TIMEOUT_S).close()
    except OSError:
        return False
    return True


def _attempt_requests(task: Callable[[KubeClient], Awaitable[None]]) -> str:
    """Run a task once, with a time limit. Returns its error; empty if it succeeds."""
    import asyncio

    from weave_py.kubernetes.node.subcommand import locate_api_server
    from weave_py.shared.kube_api.client import KubeClient
    from weave_py.shared.kube_api.errors import KubeError
    from weave_py.shared.kube_api.timing import TIMING

    async def run_task() -> None:
        async with KubeClient(locate_api_server()) as client, asyncio.timeout(TIMING.connect_timeout):
            await task(client)

    try:
        asyncio.run(run_task())
    except (KubeError, TimeoutError) as error:
        return str(error) or "the request timed out"
    return ""
