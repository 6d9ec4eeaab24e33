"""Notifies components of changes on this host: interfaces, addresses, tc filters, routes and packet rules.

A component either *observes* notifications, or compares *versions* to skip a periodic check: reading a version takes
microseconds, while a check takes milliseconds. After an overrun, every observer gets NLMSG_OVERRUN and reads anew.

Two kinds of notification stay off the observers' socket. A routing daemon changes routes all the time, which must not
wake the router, so they are only counted on demand. Containers' namespaces are left to `address_monitor`, so that no
container can overrun the socket on which the repair of its own filters depends.
"""

import asyncio
import contextlib
import socket
from collections.abc import Callable, Iterator
from typing import NamedTuple

from linux.bpf import socket_filter
from linux.netlink.codec import NLMSG_OVERRUN
from linux.netlink.rtnetlink import events
from linux.netlink.rtnetlink.neighbour import FDB_DELETION_FILTER
from linux.netlink.session import Notification, Session
from linux.nft.wire import NftError
from weave_py.router.bridge.foreign_rules.index import RuleIndex, RuleVersions
from weave_py.shared.runtime.component import Component

_BATCH_S = 0.02  # about the time of one attach, which causes a dozen notifications while its runtime waits
_BUFFER_BYTES = 1 << 20  # holds a batch even if many pods start at once


class _Observer(NamedTuple):
    notify: Callable[[list[Notification]], None]
    select: Callable[[Notification], bool]
    prompt: bool


def subscribe_to_host() -> Session:
    """Open a session that is notified of interfaces, addresses, qdiscs, filters, and deleted VTEPs."""
    session = events.watch_interfaces(events.RTNLGRP_TC, events.RTNLGRP_NEIGH)
    # ARP caches and the bridge's FDB change all the time, and must not wake the router.
    socket_filter.attach(session.socket, FDB_DELETION_FILTER)
    session.reserve_buffers(_BUFFER_BYTES)
    return session


class HostModel(Component):
    """Passes the kernel's notifications about the host's network to observers.

    It is for the event loop's thread only. Sockets are opened at their first use, which may raise OSError.
    """

    def __init__(self) -> None:
        self._interfaces: Session | None = None
        self._routes: Session | None = None
        self._rules: RuleIndex | None = None
        self._sharing = contextlib.ExitStack()
        self._interface_version = self._route_version = 0
        self._observers: list[_Observer] = []
        # This is set while notifications collect in the socket, which is not watched meanwhile.
        self._batch_timer: asyncio.TimerHandle | None = None

    async def load(self) -> None:
        """Share the index of the rules before any component lists chains."""
        self.read_rule_versions()

    async def stop(self) -> None:
        if self._batch_timer is not None:
            self._batch_timer.cancel()
        if self._interfaces is not None:
            asyncio.get_running_loop().remove_reader(self._interfaces.fileno())
        self._sharing.close()
        for session in (self._interfaces, self._routes):
            if session is not None:
                session.close()

    @contextlib.contextmanager
    def observe(
        self,
        notify: Callable[[list[Notification]], None],
        select: Callable[[Notification], bool] = events.is_interface_change,
        *,
        prompt: bool = False,
    ) -> Iterator[None]:
        """Within the context, pass on the selected notifications. While any observer is `prompt`, none is batched."""
        self._read_notifications()
        self._observers.append(observer := _Observer(notify, select, prompt))
        try:
            yield
        finally:
            self._observers.remove(observer)

    def read_version(self, *, routes: bool = False) -> object:
        """Return a value that stays equal only while interfaces and addresses, and maybe routes, are unchanged."""
        self._read_notifications()
        return self._interface_version, routes and self.count_route_changes()

    async def read_whole_version(self) -> object:
        """The same for interfaces, addresses, routes and packet rules."""
        return self.read_version(routes=True), await asyncio.to_thread(self.read_rule_versions)

    def read_rule_versions(self) -> RuleVersions:
        """Return the versions of the packet rules. While they cannot be read, every call finds a change.

        This blocks, so it is the one method for other threads.
        """
        try:
            self._rules = self._rules or self._sharing.enter_context(RuleIndex().share())
            return self._rules.read_versions()
        except NftError, OSError:
            return RuleVersions(object(), object())

    def count_route_changes(self) -> int:
        """Return the number of changes of routes and routing rules since the first call."""
        if self._routes is None:
            self._routes = Session(socket.NETLINK_ROUTE)
            self._routes.subscribe(*events.ROUTE_GROUPS)
        self._route_version += sum(1 for _ in self._routes.read_notifications())
        return self._route_version

    def _on_readable(self, descriptor: int) -> None:
        if any(observer.prompt for observer in self._observers):
            self._read_notifications()
        else:
            loop = asyncio.get_running_loop()
            loop.remove_reader(descriptor)
            self._batch_timer = loop.call_later(_BATCH_S, self._read_notifications)

    def _watch_socket(self) -> Session:
        if self._batch_timer is not None:
            self._batch_timer.cancel()
        elif self._interfaces is not None:
            return self._interfaces
        session = self._interfaces = self._interfaces or subscribe_to_host()
        self._batch_timer = None
        asyncio.get_running_loop().add_reader(session.fileno(), self._on_readable, session.fileno())
        return session

    def _read_notifications(self) -> None:
        session, batch = self._watch_socket(), []
        for event in session.read_notifications():
            batch.append(event)
            self._interface_version += event.kind == NLMSG_OVERRUN or events.is_interface_change(event)
            if event.kind == NLMSG_OVERRUN:
                # The waiting notifications are older than the lost ones.
                session.drain()
        for notify, select, _ in tuple(self._observers):
            try:
                if selected := [event for event in batch if event.kind == NLMSG_OVERRUN or select(event)]:
                    notify(selected)
            except Exception as error:
                # The batch cannot be read again, so one observer's bug must not keep it from the others.
                context = {"message": "an observer of the host failed", "exception": error}
                asyncio.get_running_loop().call_exception_handler(context)
