"""Expires the IPVS connections that lead to an address's previous owner.

kube-proxy deletes a former UDP or SCTP endpoint at once. A TCP endpoint stays with the weight 0 until its connections
have timed out, and their segments would reach the next owner. The kernel cannot delete single connections, but from
Linux 5.9 it expires those of a deleted destination (`expire_nodest_conn`, which kube-proxy sets).

The destination is then put back, since kube-proxy still has it on its list for deletion. If the endpoint returned
while it is missing, kube-proxy would leave it on that list, and later delete a live endpoint.
"""

import contextlib
import time
from collections.abc import Set

from linux.netlink import ipvs
from linux.netlink.links import link_exists

_KUBE_PROXY_DEVICE = "kube-ipvs0"
# How long a destination is missing in each attempt. A kernel worker expires its connections, and reports no end.
_ABSENCES_S = (0.03, 0.1, 0.4)


def expire_connections(addresses: Set[bytes]) -> list[ipvs.Destination]:
    """Return the destinations at these packed addresses that have kept connections. Blocks. Raises OSError."""
    if not link_exists(_KUBE_PROXY_DEVICE):
        return []
    for absence in _ABSENCES_S:
        if not (destinations := _list_draining(addresses)):
            return []
        with contextlib.ExitStack() as restore:
            for destination in destinations:
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                    ipvs.delete_destination(destination)
                    restore.callback(_restore_destination, destination)
            time.sleep(absence)
    return _list_draining(addresses)


def _list_draining(addresses: Set[bytes]) -> list[ipvs.Destination]:
    return [destination for destination in ipvs.list_draining() if destination.address in addresses]


def _restore_destination(destination: ipvs.Destination) -> None:
    # kube-proxy may have added the endpoint, or deleted its service.
    with contextlib.suppress(FileExistsError, ProcessLookupError):
        ipvs.add_draining(destination)
