"""Publishes this node's addresses on the pods' bridge in an annotation of its Node.

The kubelet listens on them too, but does not list them in the node's status. weave-npc needs them for rules on `nodes`.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable

from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.kube_api.resource import BRIDGE_ADDRESSES, NODES
from weave_py.shared.kube_api.timing import TIMING

# The bridge's addresses are compared with the published ones this often, which takes no request.
_BRIDGE_ADDRESSES_INTERVAL_S = 1.0


async def publish_bridge_addresses(
    client: KubeClient,
    node: str,
    list_addresses: Callable[[], Iterable[str]],
    get_node_uid: Callable[[], str],
    log: logging.Logger,
    sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
) -> None:
    """Write the annotation whenever the addresses change or the Node is registered anew, until cancelled."""
    published, failure = ("", ""), ""
    while True:
        pause = _BRIDGE_ADDRESSES_INTERVAL_S
        desired = uid, text = get_node_uid(), ",".join(sorted(list_addresses()))
        # A router that has just started has no addresses yet, and must not withdraw what its predecessor published.
        if uid and desired != published and (text or published[1]):
            patch = {"metadata": {"annotations": {BRIDGE_ADDRESSES: text or None}}}
            try:
                # The status subresource accepts annotations, so the right to change a whole Node is not needed.
                await client.patch(NODES, node, patch, subresource="status")
            except KubeError as error:
                level = logging.DEBUG if str(error) == failure else logging.WARNING
                log.log(level, "[kube] publishing the bridge's addresses: %s", error)
                pause, failure = TIMING.health_interval, str(error)
            else:
                published, failure = desired, ""
        await sleep(pause)
