"""Password rotation as a component: its gossip channel, its routes, and the storing of new passwords."""

import asyncio
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from linux.background import StepQueue
from mesh.base.names import PeerName
from mesh.password_changes import close_cleartext_connections
from mesh.password_rotation import PasswordRotation
from mesh.router import Router
from weave_py.router.links import password_routes
from weave_py.router.links.datapaths.assembly import DataPaths
from weave_py.shared.config.settings import Settings
from weave_py.shared.http.messages import HttpRoutes
from weave_py.shared.runtime.component import Component, Detail, OpenChannel, Report
from weave_py.shared.store.passwords import PasswordFile

if TYPE_CHECKING:
    from weave_py.shared.runtime.report_types import ListenerReport

# The most requests that wait while the disk hangs. Every peer of a large mesh may send a query at the same moment.
_MAX_WAITING_REQUESTS = 1024


class Passwords(Component):
    """The router's passwords. `list_members` includes unreachable peers."""

    in_overview = True

    def __init__(
        self,
        router: Router,
        stored: PasswordFile,
        settings: Settings,
        datapaths: DataPaths,
        list_members: Callable[[], Mapping[PeerName, str]],
    ) -> None:
        self.router = router
        self.stored = stored
        # Lines about a password that is valid but probably a mistake.
        self.remarks = settings.remarks
        # The Kubernetes Secret through which the password is changed, if there is one.
        self.secret = ""
        self._settings = settings
        self._datapaths = datapaths
        # Whatever changes the passwords or their file is a step of this queue.
        self.changes = StepQueue()
        self.rotation = PasswordRotation(
            router, self._change_passwords, self._enqueue_request, os.urandom, list_members
        )
        stored.record_use(router.passwords)
        # A member could give each host another password, and so split the mesh before its own revocation arrives.
        self._rotates = not settings.requires_keys
        # The kernel retains the previous router's peers only if they had to prove the same.
        authority = settings.required_authority
        proofs = (*router.passwords, authority) if authority else router.passwords
        datapaths.set_passwords(proofs, (), encrypts=settings.encrypts)

    def _enqueue_request(self, handle: Callable[[], Awaitable[None]]) -> bool:
        if has_room := len(self.changes) < _MAX_WAITING_REQUESTS:
            self.changes.submit(handle)
        return has_room

    async def _change_passwords(self, passwords: Sequence[bytes]) -> None:
        await asyncio.to_thread(self.stored.keep, passwords)
        self._settings.set_passwords(tuple(passwords))
        self._apply_settings(is_cleartext=self._settings.is_cleartext)

    def encrypt_frames(self) -> None:
        """Encrypt the frames of a router whose password has only authenticated its peers."""
        self._apply_settings(is_cleartext=False)
        close_cleartext_connections(self.router)

    def _apply_settings(self, *, is_cleartext: bool) -> None:
        settings = self._settings
        settings.set_cleartext(is_cleartext)
        # The router still has the previous passwords, to which the peers' proofs refer.
        holders = self.rotation.holders() if self.router.passwords[:1] == settings.passwords[:1] else ()
        self._datapaths.set_passwords(settings.passwords, holders, encrypts=settings.encrypts)
        version, subnets = settings.min_protocol_version, settings.trusted_subnets
        self.router.reconfigure(self.router.config._replace(min_protocol_version=version, trusted_subnets=subnets))

    def open_channels(self, open_channel: OpenChannel) -> None:
        if self._rotates:
            self.rotation.start(open_channel(PasswordRotation.CHANNEL, self.rotation))

    def add_routes(self, routes: HttpRoutes) -> None:
        if self._rotates:
            password_routes.add_routes(routes, self.router, self.rotation, self.changes, lambda: self.secret)
        else:
            password_routes.add_refusals(routes)

    def report(self, detail: Detail) -> Report:
        is_open = self.router.config.password_optional
        listener: ListenerReport = {
            "Host": self._settings.host,
            "RequiresPassword": bool(self.router.passwords) and not is_open,
            "IsOpen": is_open,
            "EncryptsFrames": self._settings.encrypts,
        }
        return {"Remarks": list(self.remarks), "Listener": listener}
