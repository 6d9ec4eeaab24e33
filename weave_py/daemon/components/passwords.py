"""Password rotation as a component: its gossip channel, its routes, and the storing of new passwords."""

import os
from collections.abc import Callable, Mapping, Sequence

from mesh.base.names import PeerName
from mesh.password_rotation import PasswordRotation
from mesh.router import Router
from weave_py.daemon.api import password
from weave_py.daemon.component import Component, OpenChannel
from weave_py.http.messages import Routes
from weave_py.store.passwords import PasswordFile


class Passwords(Component):
    """`rekey` passes the valid passwords to the data paths. `list_members` includes unreachable peers."""

    def __init__(
        self,
        router: Router,
        stored: PasswordFile,
        rekey: Callable[[Sequence[bytes]], None],
        list_members: Callable[[], Mapping[PeerName, str]],
    ) -> None:
        def change_passwords(passwords: Sequence[bytes]) -> None:
            stored.keep(passwords)
            rekey(passwords)

        self._router = router
        self._rotation = PasswordRotation(router, change_passwords, os.urandom, list_members)
        rekey(router.passwords)

    def open_channels(self, open_channel: OpenChannel) -> None:
        self._rotation.start(open_channel(PasswordRotation.CHANNEL, self._rotation))

    def add_routes(self, routes: Routes) -> None:
        password.add_routes(routes, self._router, self._rotation)
