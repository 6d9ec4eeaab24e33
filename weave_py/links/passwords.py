"""Password rotation as a component: its gossip channel, its routes, and the storing of new passwords."""

import os
from collections.abc import Callable, Mapping, Sequence

from mesh.base.names import PeerName
from mesh.password_rotation import PasswordRotation
from mesh.router import Router
from weave_py.config.settings import Settings
from weave_py.http.messages import HttpRoutes
from weave_py.links import password_routes
from weave_py.runtime.component import Component, Detail, OpenChannel, Report
from weave_py.store.passwords import PasswordFile


class Passwords(Component):
    """`set_passwords` is called with the valid passwords. `list_members` includes unreachable peers."""

    def __init__(
        self,
        router: Router,
        stored: PasswordFile,
        settings: Settings,
        set_passwords: Callable[[Sequence[bytes]], None],
        list_members: Callable[[], Mapping[PeerName, str]],
    ) -> None:
        def change_passwords(passwords: Sequence[bytes]) -> None:
            stored.keep(passwords)
            set_passwords(passwords)
            if not router.passwords:
                settings.set_passwords(tuple(passwords))
                router.config = router.config._replace(min_protocol_version=settings.min_protocol_version)

        self.router = router
        self.stored = stored
        # Lines about a password that is valid but probably a mistake.
        self.remarks = settings.remarks
        self._host = settings.host
        self.rotation = PasswordRotation(router, change_passwords, os.urandom, list_members)
        stored.record_use(router.passwords)
        # A member could give each host another password, and so split the mesh before its own revocation arrives.
        self._rotates = not settings.requires_keys
        # The kernel retains the previous router's peers only if they had to prove the same.
        authority = settings.required_authority
        set_passwords((*router.passwords, authority) if authority else router.passwords)

    def open_channels(self, open_channel: OpenChannel) -> None:
        if self._rotates:
            self.rotation.start(open_channel(PasswordRotation.CHANNEL, self.rotation))

    def add_routes(self, routes: HttpRoutes) -> None:
        if self._rotates:
            password_routes.add_routes(routes, self.router, self.rotation)
        else:
            password_routes.add_refusals(routes)

    def report(self, detail: Detail) -> Report:
        is_required = bool(self.router.passwords) and not self.router.config.password_optional
        return {"Remarks": list(self.remarks), "Listener": {"Host": self._host, "RequiresPassword": is_required}}
