"""Removes the data path that the previous router left in the kernel, once sleeve has taken over.

A router that uses only sleeve leaves it running at first, so that it carries unicast until the new connections work. It
floods nothing, since sleeve would send a second copy.
"""

import asyncio
import logging
from collections.abc import Callable, Collection

from linux.errors import HostError
from weave_py.bridge.vxlan import per_peer as peer_vxlan
from weave_py.bridge.vxlan.external import remove_vxlans

# How long an inherited data path waits for its hosts to connect over sleeve, and how often that is checked.
_HANDOVER_TIMEOUT_S, _HANDOVER_POLL_S = 5.0, 0.05
# The time that the neighbours' routes need to converge on a new link.
_ROUTE_CONVERGENCE_S = 0.3


async def retire_datapath(
    hosts: Collection[str],
    list_reached: Callable[[], Collection[str]],
    remove: Callable[[], object],
    log: logging.Logger,
    timeout_s: float = _HANDOVER_TIMEOUT_S,
) -> None:
    """Call `remove` in a thread once sleeve has reached all these hosts, or after the timeout."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    while not set(hosts) <= set(list_reached()) and loop.time() < deadline:
        await asyncio.sleep(_HANDOVER_POLL_S)
    await asyncio.sleep(_ROUTE_CONVERGENCE_S)
    try:
        await asyncio.to_thread(remove)
    except HostError as error:
        log.error("unable to remove the previous router's kernel data path, so frames may arrive twice: %s", error)
    else:
        log.info("Sleeve carries the frames that the kernel carried for the earlier router")


def remove_devices(bridge: str) -> None:
    """Remove the devices of all kernel data paths. Raises HostError."""
    remove_vxlans(bridge)
    peer_vxlan.remove_all(bridge)
