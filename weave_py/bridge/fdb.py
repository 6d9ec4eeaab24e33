"""Deletes the FDB entries that the bridge has learned on sleeve's port.

When the fast data path takes over a peer from sleeve, the bridge would otherwise keep sending that peer's frames to
sleeve until the peer's containers send something. Source: bridge(8), "fdb".
"""

import logging

from linux.netlink.rtnetlink import Rtnetlink
from weave_py.bridge.tap import TAP_NAME


class SleevePortFdb:
    """The FDB entries on sleeve's port. Create this object in the namespace of that port."""

    def __init__(self, log: logging.Logger) -> None:
        self._log = log
        self._netlink = Rtnetlink()
        self._port = self._netlink.get_link(TAP_NAME)

    def delete_entry(self, mac: bytes) -> bool:
        """Delete the entry of a MAC address; return whether there was one."""
        if self._port is None:
            return False
        try:
            return self._netlink.delete_fdb_entry(self._port.index, mac)
        except OSError as error:
            self._log.debug("unable to delete the FDB entry of %s: %s", mac.hex(":"), error)
            return False
