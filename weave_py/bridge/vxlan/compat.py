"""Removes the VXLAN devices that only releases up to 0.3.0 create."""

import time

from linux.errors import as_host_error
from linux.netlink.links import list_links
from weave_py.bridge.vxlan import plain

_TRANSMIT_PREFIX = "vethwe-w"
_LONGEST_JIFFY_S = 0.01


def remove_transmit_devices() -> list[str]:
    """Delete the devices through which 0.3.0 and earlier sent to each neighbour; return the names. Raises HostError."""
    with as_host_error("unable to list the VXLAN devices"):
        names = [link.name for link in list_links() if link.kind == "vxlan" and link.name.startswith(_TRANSMIT_PREFIX)]
    if names:
        # The programs of those releases remember a route's device for so long.
        time.sleep(_LONGEST_JIFFY_S)
    for name in names:
        plain.delete_device(name)
    return names
