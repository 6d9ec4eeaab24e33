"""Keeps the routes, routing rules and packet rules of a host that uses routes, and writes only what has changed."""

import asyncio
import logging
from collections.abc import Callable, Mapping

from linux.netlink.session import Session
from linux.nft.events import watch_tables
from linux.nft.own_tables import ROUTES
from weave_py.hosts.routes.host_view import HostView
from weave_py.hosts.routes.packet_rules import write_packet_rules
from weave_py.hosts.routes.table import Steering, write_routes, write_rules
from weave_py.hosts.routes.targets import Prefix


class KernelRoutes:
    """The objects in the kernel. They stay after `close`. `on_unguarded` is called if an exit's rules may be gone."""

    def __init__(self, on_unguarded: Callable[[], None], log: logging.Logger) -> None:
        self._on_unguarded, self._log = on_unguarded, log
        # What was written last. None makes the next update compare with the kernel.
        self._next_hops: Mapping[Prefix, str] | None = None
        self._steering: Steering | None = None
        self._packet_rules: object = None
        # This grows with each change of one of our nftables tables.
        self.table_changes = 0
        # The number of routes that this object has written or deleted.
        self.route_changes = 0
        self._tables: Session = watch_tables(ROUTES.name)
        asyncio.get_running_loop().add_reader(self._tables.fileno(), self._on_tables_changed)

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._tables.fileno())
        self._tables.close()

    def _on_tables_changed(self) -> None:
        self._tables.drain()
        self.table_changes += 1
        self._packet_rules = None
        if self._steering is not None and self._steering.has_exit:
            self._on_unguarded()

    def suspect_routes(self) -> None:
        """Note that another program may have changed routes or routing rules."""
        self._next_hops = None

    async def update(self, steering: Steering | None, next_hops: Mapping[Prefix, str], view: HostView) -> None:
        """Put a choice in force; without `steering`, remove everything. Raises HostError."""
        previous, self._next_hops = self._next_hops, None
        # The guard comes first, since it stops the connections that keep their route.
        packet_rules = steering, view
        if packet_rules != self._packet_rules:
            self._packet_rules = packet_rules
            try:
                await asyncio.to_thread(write_packet_rules, steering, view)
            except BaseException:
                self._packet_rules = None
                raise
        if previous is not next_hops:
            count = await asyncio.to_thread(write_routes, next_hops, view.bridge_index, previous)
            self.route_changes += count
            if count:
                self._log.info("Updated the routes through the mesh: %d networks", len(next_hops))
        if previous is None or steering != self._steering:
            await asyncio.to_thread(write_rules, steering)
        self._next_hops, self._steering = next_hops, steering
