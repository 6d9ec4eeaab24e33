"""Keeps pods off a new node until its router can give addresses.

The node becomes Ready as soon as the init container has installed the CNI configuration, which is before the router
runs. So the init container first sets the condition NetworkUnavailable, which the router clears.
"""

import logging
import os
from collections.abc import Mapping
from pathlib import Path

from linux.netlink.links import link_exists
from weave_py.cni.install import CONFIGURATION
from weave_py.config.flags import Flags


def mark_new_node(environment: Mapping[str, str], log: logging.Logger) -> None:
    """Set the condition, unless a router has run on this node. A failure is only logged: the router tries again."""
    default_directory = Path(environment.get("HOST_ROOT", "/host") or "/") / "etc/cni/net.d"
    configuration = Path(environment.get("WEAVE_CNI_CONF_DIR") or default_directory) / CONFIGURATION
    has_cluster = environment.get("KUBERNETES_SERVICE_HOST") or environment.get("WEAVE_KUBE_API")
    node = environment.get("HOSTNAME")
    if not (has_cluster and node) or os.path.exists(configuration) or link_exists(str(Flags.bridge.default)):
        return
    # Imported late: an update of the pod must not take longer.
    import asyncio
    import time

    from weave_py.kube.client import KubeClient
    from weave_py.kube.errors import KubeError
    from weave_py.kube.node_status import NOT_STARTED, patch_condition
    from weave_py.kube.timing import TIMING
    from weave_py.programs.kube.subcommand import locate_api_server

    async def write_condition() -> None:
        async with KubeClient(locate_api_server()) as client, asyncio.timeout(TIMING.connect_timeout):
            await patch_condition(client, node, NOT_STARTED, time.time)

    try:
        asyncio.run(write_condition())
        log.info("Node %s takes no pods until its router can give addresses", node)
    except (KubeError, TimeoutError) as error:
        log.warning("unable to set the condition of node %s: %s", node, str(error) or "the request timed out")
