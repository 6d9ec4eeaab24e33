"""Reads the host's addresses whenever they change, since the mesh cannot wait for the kernel when it offers them."""

import asyncio
import logging
from collections.abc import Callable

from linux.netlink.rtnetlink.address import IFADDRMSG, RT_SCOPE_LINK, RTM_DELADDR, RTM_NEWADDR
from linux.netlink.rtnetlink.events import is_interface_change, parse_ifindex
from linux.netlink.session import Notification
from weave_py.router.bridge.host_model import HostModel
from weave_py.router.links.underlay import HostUnderlay
from weave_py.shared.runtime.component import Component
from weave_py.shared.runtime.reconciler import Reconciler


class UnderlayWatch(Component):
    """Keeps the addresses of a `HostUnderlay` current, and calls `on_changed` after a change."""

    name = "underlay-addresses"

    def __init__(
        self, underlay: HostUnderlay, host: HostModel, on_changed: Callable[[], None], log: logging.Logger
    ) -> None:
        self._underlay = underlay
        self._host = host
        self._on_changed = on_changed
        self._reconciler = Reconciler(self.name, self._read_addresses, log)

    async def run(self) -> None:
        with self._host.observe(lambda events: self._reconciler.wake(), self._may_change_addresses):
            await self._reconciler.run()

    async def _read_addresses(self) -> None:
        if await asyncio.to_thread(self._underlay.read_addresses):
            self._on_changed()

    def _may_change_addresses(self, event: Notification) -> bool:
        """Whether a notification may concern the addresses.

        A container's port has only a link-local address, so its start and end cause no reading of their own.
        """
        if event.kind in (RTM_NEWADDR, RTM_DELADDR):
            return bool(IFADDRMSG.unpack_from(event.payload)[3] < RT_SCOPE_LINK)
        return is_interface_change(event) and parse_ifindex(event) in self._underlay.addressed
