"""Ends the DNS records of this host's containers with those containers.

A record names its container by an identifier, which may change, and which a later container may get. So an attached
container is recognised by its interface, and any other by the cookie of its network namespace. `owner_namespaces`
covers what no scan has seen: the time before the first one, and that in which no router ran.
"""

import asyncio
import contextlib
import json
from collections.abc import Iterable, Sequence, Set
from typing import TYPE_CHECKING

from weave_py.bridge.ports.cookies import is_namespace_name, read_cookies
from weave_py.bridge.ports.discovery import INODE_PREFIX, AttachedContainer, list_identifiers
from weave_py.bridge.ports.owners import EXPOSED, is_container_id
from weave_py.bridge.ports.pod_port import extract_container_id
from weave_py.containers.owner_namespaces import OwnerNamespaces, select_inodes
from weave_py.store.store import Store, StoreError

if TYPE_CHECKING:
    from dns.service import NameService

_UNATTACHED_KEY = "unattached containers"
# An interface for each identifier whose DNS records stay.
_Interfaces = dict[str, AttachedContainer]


class NameOwners:
    """The containers that have records. `in_use` is always the addresses on the bridge, as text."""

    def __init__(self, dns: "NameService", proc: str, store: Store) -> None:
        self._dns = dns
        self._proc = proc
        self._store = store
        # The containers on the bridge at the last scan, and other containers whose records must end with them.
        self._attached: _Interfaces = {}
        self._watched: set[str] = set()
        # The cookies of the latter as they are stored.
        self._stored: dict[str, str] = {}
        self._namespaces = OwnerNamespaces(proc, store)
        self._cookie_lock = asyncio.Lock()
        dns.renamed = {}
        dns.verify_owner = self._verify_owner

    def restore_owners(self, attached: Sequence[AttachedContainer]) -> dict[str, str]:
        """Take the start's scan. Return the previous identifiers of its containers, each with its namespace's path.

        Blocks. Raises StoreError.
        """
        self._namespaces.load_cookies()
        self._stored = json.loads(self._store.flag(_UNATTACHED_KEY) or "{}")
        self._attached = _index_interfaces(attached)
        missing = self._list_owners() - self._attached.keys()
        renamed = self._find_named_inodes(select_inodes(missing)) | self._find_by_cookie(missing, self._attached)
        self._dns.renamed = {ident: found.ident for ident, found in renamed.items()}
        self._attached |= renamed
        return {ident: found.namespace for ident, found in renamed.items()}

    async def remove_ended_owners(self, in_use: Set[str], *, is_complete: bool) -> None:
        """After `restore_owners`, remove the stored records of containers that have ended while no router ran."""
        cookies = await self._read_cookies(self._stored.keys())
        self._watched = {ident for ident, cookie in self._stored.items() if cookies.get(ident) == cookie}
        owners = self._list_owners()
        deleted_names = self._dns.renamed.keys() - select_inodes(owners)
        reused = await self._namespaces.update_cookies(owners - deleted_names)
        # After a rollback, an earlier release may have registered the new namespace's names without its cookie.
        confirmed = {ident for _, ident, address in self._dns.own_names() if self._has_address(ident, address)}
        for ident in reused - confirmed:
            self._dns.container_died(ident)
        await self._namespaces.store_cookies()
        if is_complete:
            self._dns.reconcile(self._attached.keys() | self._watched, in_use)

    def begin_scan(self) -> None:
        """A container that registers a name from now on may be newer than the scan, and is judged by the next one."""
        self._watched |= self._dns.watched
        self._dns.watched.clear()

    async def apply_scan(self, attached: Sequence[AttachedContainer], in_use: Set[str], holders: Set[str]) -> None:
        """Remove the records of the containers that a complete scan has missed.

        `holders` have a lease that is in use, so they exist, even under an identifier that no scan returns.
        """
        dns, containers = self._dns, _index_interfaces(attached)
        renamed = await self._find_renamed(containers)
        if unseen := self._watched - containers.keys() - renamed.keys():
            renamed |= await asyncio.to_thread(self._find_by_cookie, unseen, containers)
        # A deleted name may have passed to another namespace, which must not inherit its records.
        async with self._cookie_lock:
            await self._check_cookies(dns.renamed.keys() & containers.keys())
        for ident in dns.renamed.keys() & containers.keys() & self._attached.keys():
            current = _list_addresses(found for found in attached if found.ident == ident)
            for address in _list_addresses([self._attached[ident]]) - current:
                dns.delete(container=ident, address=address)
        dns.renamed = {ident: found.ident for ident, found in renamed.items() if not is_container_id(ident)}
        containers |= renamed
        self._watched -= containers.keys()
        if self._watched:
            self._watched &= self._list_owners()
        running = await self._read_cookies(self._watched)
        gone = (self._attached.keys() - containers) | (self._watched - running.keys() - holders)
        for ident in gone - dns.watched:
            dns.container_died(ident)
        dns.reconcile(containers.keys() | self._watched, in_use)
        self._attached = containers
        async with self._cookie_lock:
            self._namespaces.retain_owners(owners := self._list_owners())
            await self._check_cookies(select_inodes(owners))
        await self._store_unattached(running)

    @property
    def has_new_owners(self) -> bool:
        """Whether a container that no scan has seen has registered a name."""
        return bool((self._watched | self._dns.watched) - self._attached.keys() - self._stored.keys())

    async def store_new_owners(self, attached: Sequence[AttachedContainer]) -> None:
        """Store those of them that are not attached, since no further scan will."""
        unattached = (self._watched | self._dns.watched) - _index_interfaces(attached).keys()
        await self._store_unattached(await self._read_cookies(unattached))

    def remove_previous_names(self, attached: Sequence[AttachedContainer], in_use: Set[str]) -> None:
        """Remove the records of interfaces that were replaced since the last scan. Without IPAM, no lease does that."""
        interfaces = {(found.port, found.mac) for found in attached}
        for ident, previous in self._attached.items():
            if (previous.port, previous.mac) not in interfaces and ident not in self._dns.watched:
                for address in _list_addresses([previous]) - in_use:
                    self._dns.delete(container=ident, address=address)

    async def _find_renamed(self, current: _Interfaces) -> _Interfaces:
        """Return the identifiers of the last scan whose interfaces now have others.

        That happens when a namespace gets or loses a name, or a container joins it. A runtime's ID ends with its
        processes, even if the namespace stays.
        """
        interfaces = {(found.port, found.mac): found for found in current.values()}
        renamed = {
            ident: found
            for ident, previous in self._attached.items()
            if ident not in current and (found := interfaces.get((previous.port, previous.mac)))
        }
        valid = await asyncio.to_thread(list_identifiers, self._proc) if renamed else {}
        return {
            ident: found
            for ident, found in renamed.items()
            if ident in valid.get(found.namespace, ()) or not (is_container_id(ident) or found.has_pod_alias)
        }

    def _find_by_cookie(self, idents: Set[str], current: _Interfaces) -> _Interfaces:
        """Return the interfaces of these owners, whose namespaces have other identifiers now. Blocks."""
        by_path = {found.namespace: found for found in current.values() if not found.has_pod_alias}
        paths = self._namespaces.locate_owners(idents)
        return {ident: by_path[path] for ident, path in paths.items() if path in by_path}

    def _find_named_inodes(self, inodes: Set[str]) -> _Interfaces:
        """Like `_find_by_cookie`, for the state of an earlier release, which has no cookies. Blocks.

        The inode may have been reused, so one of the owner's records must have an address of the interface.
        """
        valid = list_identifiers(self._proc) if inodes else {}
        records = {(ident, address) for _, ident, address in self._dns.own_names()}
        return {
            ident: found
            for found in self._attached.values()
            for ident in inodes & valid.get(found.namespace, set())
            if any((ident, address) in records for address in _list_addresses([found]))
        }

    async def _verify_owner(self, ident: str) -> None:
        if ident.startswith(INODE_PREFIX) or is_namespace_name(ident):
            async with self._cookie_lock:
                await self._check_cookies({ident})

    async def _check_cookies(self, idents: Set[str]) -> None:
        """Store the cookies of these owners, and remove the records of reused inodes and of reused deleted names."""
        reused = await self._namespaces.update_cookies(idents)
        for ident in select_inodes(reused) | (reused & self._dns.renamed.keys()):
            self._dns.container_died(ident)
        await self._namespaces.store_cookies()

    async def _store_unattached(self, cookies: dict[str, str]) -> None:
        """Without this, the next start could not tell these containers from those that were detached meanwhile."""
        if cookies != self._stored:
            # On a full disk the next scan tries again.
            with contextlib.suppress(StoreError):
                await asyncio.to_thread(self._store.set_flag, _UNATTACHED_KEY, json.dumps(cookies))
                self._stored = cookies

    async def _read_cookies(self, idents: Set[str]) -> dict[str, str]:
        return await asyncio.to_thread(read_cookies, frozenset(idents), self._proc) if idents else {}

    def _has_address(self, ident: str, address: str) -> bool:
        return ident in self._attached and address in _list_addresses([self._attached[ident]])

    def _list_owners(self) -> set[str]:
        return {ident for _, ident, _ in self._dns.own_names()}


def _list_addresses(attached: Iterable[AttachedContainer]) -> set[str]:
    return {cidr.partition("/")[0] for found in attached for cidr in found.cidrs}


def _index_interfaces(attached: Iterable[AttachedContainer]) -> _Interfaces:
    """A container's records cover its further interfaces too."""
    containers = (found for found in attached if found.ident != EXPOSED)
    return {ident: found for found in containers for ident in (found.ident, extract_container_id(found.ident))}
