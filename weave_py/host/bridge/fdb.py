"""Removes addresses that the bridge has learned behind sleeve's port.

When the kernel takes over a peer's frames from sleeve, the bridge would go on sending its frames to sleeve until the
peer's containers send something. Source: bridge(8), "fdb".
"""

import logging

from linux.netlink.links import by_name
from linux.netlink.rtnetlink import Rtnetlink
from weave_py.host.bridge.tap import TAP_NAME


class LearnedAddresses:
    """The bridge's learned addresses. Create it in the port's namespace."""

    def __init__(self, log: logging.Logger) -> None:
        self._log = log
        self._netlink = Rtnetlink()
        port = by_name(TAP_NAME)
        self._port = None if port is None else port.index

    def forget(self, mac: bytes) -> bool:
        """Forget a MAC address; returns whether the bridge had learned it behind sleeve's port."""
        if self._port is None:
            return False
        try:
            return self._netlink.forget_address(self._port, mac)
        except OSError as error:
            self._log.debug("unable to make the bridge forget %s: %s", mac.hex(":"), error)
            return False
