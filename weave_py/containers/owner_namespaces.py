"""Remembers the network namespace for which each DNS record was registered, by its cookie.

Without a runtime's ID, a container is identified by the name or the inode of its namespace. A name can be added or
deleted while the container runs, and Linux reuses an inode at once. The cookies are stored, since both also happen
while no router runs.
"""

import asyncio
import contextlib
import json
from collections.abc import Set

from weave_py.bridge.ports.cookies import locate_cookies, read_cookies, read_named_cookies
from weave_py.bridge.ports.discovery import INODE_PREFIX
from weave_py.store.store import Store, StoreError

_STORE_KEY = "namespace cookies"


class OwnerNamespaces:
    """The cookies of the owners that a name or an inode identifies. Changes must not overlap."""

    def __init__(self, proc: str, store: Store) -> None:
        self._proc = proc
        self._store = store
        self._cookies: dict[str, str] = {}
        self._stored: dict[str, str] = {}

    def load_cookies(self) -> None:
        """Raises StoreError."""
        self._cookies = self._stored = json.loads(self._store.flag(_STORE_KEY) or "{}")

    def locate_owners(self, idents: Set[str]) -> dict[str, str]:
        """Return the path of each owner's namespace that still exists, under whatever identifier. Blocks."""
        cookies = {ident: cookie for ident, cookie in self._cookies.items() if ident in idents}
        paths = locate_cookies(cookies.values(), self._proc) if cookies else {}
        return {ident: paths[cookie] for ident, cookie in cookies.items() if cookie in paths}

    def retain_owners(self, owners: Set[str]) -> None:
        self._cookies = {ident: cookie for ident, cookie in self._cookies.items() if ident in owners}

    async def update_cookies(self, idents: Set[str]) -> set[str]:
        """Read these owners' cookies anew, and return the identifiers that have passed to other namespaces."""
        previous, inodes = self._cookies, select_inodes(idents)
        if idents:
            self._cookies = previous | await asyncio.to_thread(self._read_cookies, inodes, idents - inodes)
        return {ident for ident in idents & previous.keys() if self._cookies[ident] != previous[ident]}

    async def store_cookies(self) -> None:
        if (cookies := self._cookies) != self._stored:
            # On a full disk the next scan tries again.
            with contextlib.suppress(StoreError):
                await asyncio.to_thread(self._store.set_flag, _STORE_KEY, json.dumps(cookies))
                self._stored = cookies

    def _read_cookies(self, inodes: Set[str], names: Set[str]) -> dict[str, str]:
        cookies = read_named_cookies(names) | (read_cookies(inodes, self._proc) if inodes else {})
        return {ident: cookie for ident, cookie in cookies.items() if cookie}


def select_inodes(idents: Set[str]) -> set[str]:
    return {ident for ident in idents if ident.startswith(INODE_PREFIX)}
