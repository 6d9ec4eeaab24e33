"""Runs a router whose state comes from another machine, until it is known whether that was a move or a copy.

The router has the stored name, addresses and DNS names, but its allocator is frozen, since the original may only be
switched off. `weave confirm-move` ends that. If the original answers first, this host is a copy: it sets the state
aside, and starts again under a name of its own.
Source: docs/backup.md, "Move or clone a host".
"""

import asyncio
import logging
import os
import signal
import sys
from collections.abc import Iterator

from mesh.base.names import format_peer_name
from weave_py.router.bridge.expose import remove_address
from weave_py.router.daemon.core import Core
from weave_py.router.daemon.identity import choose_new_name, read_machine
from weave_py.router.daemon.problems.state import MOVE_UNCONFIRMED
from weave_py.router.daemon.reset import reset_host
from weave_py.router.links.datapaths.encryption import remove_encryption
from weave_py.shared.config.settings import Settings
from weave_py.shared.http.messages import HttpError, HttpRoutes, Request, Response
from weave_py.shared.runtime.component import Component
from weave_py.shared.runtime.problems import Problem
from weave_py.shared.store.machine import read_home, record_home, set_state_aside
from weave_py.shared.store.store import Store, StoreError


class UnconfirmedMove(Component):
    _core: Core

    def __init__(self, settings: Settings, store: Store, log: logging.Logger) -> None:
        self._settings = settings
        self._store = store
        self._log = log
        self._problem = Problem(MOVE_UNCONFIRMED, log)
        self._confirmed_home = read_machine(settings.host_root).confirm(read_home(store))
        self.is_copy = False

    def create_components(self, core: Core) -> Iterator[Component]:
        self._core = core
        core.router.name_collisions.is_moved = True
        core.router.name_collisions.on_own_collision = self._stop_as_copy
        self._problem.set(name=format_peer_name(core.router.ourself))
        if core.ipam is not None:
            core.ipam.set_frozen(True)
        yield self

    def add_routes(self, routes: HttpRoutes) -> None:
        routes.add("POST", "/confirm-move", self._confirm_move)

    async def _confirm_move(self, request: Request) -> Response:
        collisions = self._core.router.name_collisions
        if self.is_copy:
            raise HttpError(409, "the original host answers, so this one is taking a new peer name")
        try:
            await asyncio.to_thread(record_home, self._store, self._confirmed_home)
        except StoreError as error:
            raise HttpError(500, str(error)) from error
        collisions.is_moved = False
        self._problem.clear()
        if self._core.ipam is not None:
            self._core.ipam.set_frozen(False)
        for listener in self._core.on_move_confirmed:
            listener()
        return Response(status=204)

    def _stop_as_copy(self) -> None:
        # The next start would have the same `--name`, so only the operator can end that collision.
        if self._core.router.name_collisions.is_moved and not self.is_copy and self._settings.name is None:
            self.is_copy = True
            self._log.warning("The host from which this state comes still answers: restarting under a new peer name")
            signal.raise_signal(signal.SIGTERM)

    def restart_as_new_peer(self) -> None:
        """Call it once the router has stopped. It returns only if systemd restarts it. Raises HostError, StoreError."""
        settings, store = self._settings, self._store
        # The kernel comes first: it would go on using the original's addresses, and the next start would claim them.
        for address in store.host_records().list_restored():
            remove_address(settings.bridge, address)
        reset_host(settings.bridge)
        remove_encryption()
        # The next start dials the same peers, as after a crash.
        store.set_running(True)
        backup = set_state_aside(store, choose_new_name(settings, self._core.router.ourself))
        self._log.warning("The copied state is now in %s; restart this host's containers, and expose it again", backup)
        if "NOTIFY_SOCKET" not in os.environ:
            store.close()
            logging.shutdown()
            os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])
