"""Removes the data path that the previous router left in the kernel, once sleeve has taken over.

A router that uses only sleeve leaves it running at first, so that it carries unicast until the new connections work. It
floods nothing, since sleeve would send a second copy.
"""

import asyncio
import logging
from collections.abc import Callable, Collection

from fastdp.inherited import list_map_ids
from fastdp.vxlan_devices import is_per_peer_vxlan, remove_per_peer_vxlans
from linux.errors import HostError, as_host_error
from linux.netlink.links import list_bridge_ports
from weave_py.router.bridge.vxlan.external import is_external_vxlan, remove_vxlans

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


def has_orphaned_device(bridge: str, mesh_port: int) -> bool:
    """Return whether a router with another `--port` has left a device that we cannot adopt. Raises HostError.

    We adopt only the maps of our own port's device. One with other maps would go on forwarding, without encryption.
    """
    with as_host_error(f"unable to list the ports of {bridge}"):
        ports = list_bridge_ports(bridge)
    devices = {port.external_port: port.index for port in ports if is_external_vxlan(port)}
    if mesh_port in (*devices, *(port.vxlan_port for port in ports if is_per_peer_vxlan(port))):
        return True
    own = devices.pop(mesh_port + 1, None)
    try:
        return any(own is None or list_map_ids(own).isdisjoint(list_map_ids(other)) for other in devices.values())
    except OSError:
        # Maps that cannot be read cannot be adopted either.
        return True


def remove_devices(bridge: str) -> None:
    """Remove the devices of all kernel data paths. Raises HostError."""
    remove_vxlans(bridge)
    remove_per_peer_vxlans()
