"""Expires the IPVS connections that lead to an address's previous owner.

kube-proxy deletes a former UDP or SCTP endpoint at once. A TCP endpoint stays with the weight 0 until its connections
have timed out, and their segments would reach the next owner. The kernel cannot delete single connections, but from
Linux 5.9 it expires those of a deleted destination (`expire_nodest_conn`, which kube-proxy sets).

The destination is then put back, since kube-proxy still has it on its list for deletion. If the endpoint returned
while it is missing, kube-proxy would leave it on that list, and later delete a live endpoint.

IPVS has no transactions, so kube-proxy may just have taken it off that list. It never corrects the weight of such a
destination, but it adds a missing one. What we have put back is therefore deleted if kube-proxy does not do so in time.
"""

import contextlib
import time
from collections.abc import Set

from linux.netlink import ipvs
from linux.netlink.links import link_exists

_KUBE_PROXY_DEVICE = "kube-ipvs0"
# How long a destination is missing in each attempt. A kernel worker expires its connections, and reports no end.
_ABSENCES_S = (0.03, 0.1, 0.4)
# kube-proxy goes through its list once a minute.
_ABANDONED_AFTER_S = 70.0


class FormerEndpoints:
    """kube-proxy's draining destinations. The methods block and raise OSError; only one may run at a time."""

    def __init__(self) -> None:
        # The monotonic time at which each destination was put back.
        self.restored: dict[ipvs.Destination, float] = {}

    def expire_connections(self, addresses: Set[bytes]) -> list[ipvs.Destination]:
        """Return the destinations at these packed addresses that have kept connections."""
        if not link_exists(_KUBE_PROXY_DEVICE):
            return []
        for absence in _ABSENCES_S:
            if not (destinations := _list_connected(addresses)):
                return []
            with contextlib.ExitStack() as restore:
                for destination in destinations:
                    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                        ipvs.delete_destination(destination)
                        restore.callback(self._restore_destination, destination)
                time.sleep(absence)
        return _list_connected(addresses)

    def delete_abandoned(self, now: float) -> None:
        """Delete the restored destinations that kube-proxy has left with the weight 0 and without connections."""
        due = [destination for destination, since in self.restored.items() if now - since >= _ABANDONED_AFTER_S]
        connections = ipvs.list_draining() if due else {}
        for destination in due:
            if connections.get(destination):
                continue
            if destination in connections:
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                    ipvs.delete_destination(destination)
            del self.restored[destination]

    def _restore_destination(self, destination: ipvs.Destination) -> None:
        # kube-proxy may have added the endpoint, or deleted its service.
        with contextlib.suppress(FileExistsError, ProcessLookupError):
            ipvs.add_draining(destination)
            self.restored[destination] = time.monotonic()


def _list_connected(addresses: Set[bytes]) -> list[ipvs.Destination]:
    draining = ipvs.list_draining()
    return [destination for destination, count in draining.items() if count and destination.address in addresses]
