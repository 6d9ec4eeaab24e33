"""Removes the data path that an earlier router left in the kernel, when sleeve has taken its place.

A router that uses sleeve alone leaves it running at first. Until its own connections work, it carries unicast
frames. It floods nothing, since sleeve would send a second copy.
"""

import asyncio
import logging
from collections.abc import Callable, Collection

from linux.errors import HostError
from weave_py.host.vxlan import per_peer as peer_vxlan
from weave_py.host.vxlan.external import remove_vxlans

# A host that does not come back within this time is not waited for.
_LIMIT_S = 5.0
_POLL_S = 0.05
# Seconds until the neighbours' routes follow a link that works.
_SETTLE_S = 0.3


async def retire(
    hosts: Collection[str],
    reached: Callable[[], Collection[str]],
    remove: Callable[[], object],
    log: logging.Logger,
    patience: float = _LIMIT_S,
) -> None:
    """Remove it once all these hosts are among those that sleeve has `reached`, or after `patience` seconds."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + patience
    while not set(hosts) <= set(reached()) and loop.time() < deadline:
        await asyncio.sleep(_POLL_S)
    await asyncio.sleep(_SETTLE_S)
    try:
        await asyncio.to_thread(remove)
    except HostError as error:
        log.error("the earlier router's data path goes on in the kernel, and frames may arrive twice: %s", error)
    else:
        log.info("Sleeve carries the frames that the kernel carried for the earlier router")


def remove_devices(bridge: str) -> None:
    """Remove the devices of all kernel data paths. Raises HostError."""
    remove_vxlans(bridge)
    peer_vxlan.remove_all(bridge)
