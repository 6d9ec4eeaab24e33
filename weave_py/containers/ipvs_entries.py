"""Ends the IPVS connections that lead to an address's previous owner.

kube-proxy deletes a former UDP or SCTP endpoint at once. A TCP endpoint stays with the weight 0 until its connections
have timed out, and their segments would reach the next owner. The kernel cannot delete single connections, but it
forwards nothing to a deleted destination, and expires them (`expire_nodest_conn`, which kube-proxy sets).

Deleting is the only change that is safe beside kube-proxy: each of its syncs adds the live endpoints that are missing,
but none corrects a weight.
"""

import contextlib
from collections.abc import Set

from linux.netlink import ipvs
from linux.netlink.links import link_exists

_KUBE_PROXY_DEVICE = "kube-ipvs0"


def delete_former_endpoints(addresses: Set[bytes]) -> None:
    """Delete the draining destinations at these packed addresses that have connections. Blocks. Raises OSError."""
    if not link_exists(_KUBE_PROXY_DEVICE):
        return
    for destination, connections in ipvs.list_draining().items():
        if connections and destination.address in addresses:
            # kube-proxy may have deleted it, or its service.
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                ipvs.delete_destination(destination)
