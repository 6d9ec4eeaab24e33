"""Keeps new peers out of a mesh that has no password, or whose hosts do not all have it yet.

Such a mesh stems from Weave Net, 0.4.0 or `--password-optional`. A peer that proves no password is admitted if

- this router has dialled it, or a member has introduced it for NAT traversal;
- it connects from the address of a direct peer, as every Node of a cluster is;
- it has connected under this name from this address before; or
- the stored ring, servers or events name it. They have no addresses, so its first connection ties the name to one.

Names and addresses can be forged, so this is no substitute for a password.
"""

import contextlib
import logging
from collections.abc import Callable, Collection

from mesh.base.config import NO_PASSWORD
from mesh.base.errors import MeshError
from mesh.base.names import format_peer_name
from mesh.router import Router
from mesh.session.connection import Connection
from weave_py.router.links.problems.failures import PASSWORD_MISMATCH, classify_failure
from weave_py.shared.runtime.component import Component
from weave_py.shared.runtime.reconciler import Reconciler
from weave_py.shared.runtime.timing import TIMING
from weave_py.shared.store.events import list_linked_peers
from weave_py.shared.store.flag import StoredFlag
from weave_py.shared.store.store import Store, StoreError
from weave_py.shared.store.stored_range import read_ring_owners

# The stored value is a list of NAME=ADDRESS.
_KEY = "known-peers"
# The peers that connect within this time cost one write.
_SETTLE_S = 1.0


def create_known_peers(
    router: Router, store: Store, list_direct_ips: Callable[[], Collection[str]], log: logging.Logger
) -> KnownPeers | None:
    """Return the component, unless the router requires a password or was configured to admit everybody."""
    if not router.config.password_optional and NO_PASSWORD in (router.passwords or (NO_PASSWORD,)):
        return KnownPeers(router, store, list_direct_ips, log)
    if store.flag(_KEY) is not None:
        with contextlib.suppress(StoreError):
            store.remove_flag(_KEY)
    return None


class KnownPeers(Component):
    """The authenticator of a router's connections without a password. Construct it before the router listens."""

    name = "known-peers"

    def __init__(
        self, router: Router, store: Store, list_direct_ips: Callable[[], Collection[str]], log: logging.Logger
    ) -> None:
        self._router = router
        self._list_direct_ips = list_direct_ips
        self._writer = Reconciler(self.name, self._store_peers, log, settle=_SETTLE_S, retry=TIMING.store_retry)
        self._stored = StoredFlag(store, _KEY)
        self._entries = set(self._stored.text.split())
        owners = read_ring_owners(store.path.removesuffix("data.sqlite"))
        stored = {*map(format_peer_name, owners | router.states.servers), *list_linked_peers(store.file.rows)}
        self._names_without_address = stored - {entry.partition("=")[0] for entry in self._entries}
        router.authenticate_peer, router.choose_passwords = self._check_peer, self._choose_passwords

    async def run(self) -> None:
        await self._writer.run(at_once=False)

    async def stop(self) -> None:
        with contextlib.suppress(StoreError):
            await self._store_peers()

    def _check_peer(self, connection: Connection) -> None:
        """Raise MeshError for a new peer without a password."""
        if connection.session_key is None and not self._is_known(connection):
            raise MeshError(
                f"{connection.label} has no password, and is new to this mesh: to admit it, run "
                f"'weave connect {connection.remote[0]}' here, or start this router with --password-optional"
            )
        self._writer.wake()

    def _is_known(self, connection: Connection) -> bool:
        name, address = format_peer_name(connection.name), connection.remote[0]
        if connection.outbound or connection.punched or _format_entry(connection) in self._entries:
            return True
        return name in self._names_without_address or address in self._list_direct_ips()

    def _choose_passwords(self, address: str, attempt: int) -> tuple[bytes, ...]:
        """Offer no password after a mismatch, since two clusters in one mesh each generate their own."""
        router = self._router
        if NO_PASSWORD not in router.passwords or any(one.address == address for one in router.connections.values()):
            return router.passwords
        failure = classify_failure(router.connection_maker.list_errors().get(address, ""))
        return () if failure.type is PASSWORD_MISMATCH else router.passwords

    async def _store_peers(self) -> None:
        """Record the admitted peers. A connection that has only passed this check may still lose a name collision."""
        for connection in self._router.connections.values():
            self._entries.add(_format_entry(connection))
            self._names_without_address.discard(format_peer_name(connection.name))
        await self._stored.write(" ".join(sorted(self._entries)))


def _format_entry(connection: Connection) -> str:
    return f"{format_peer_name(connection.name)}={connection.remote[0]}"
