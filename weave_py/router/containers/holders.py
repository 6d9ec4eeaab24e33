"""Finds the holder of a container that a command or a client names.

A holder is chosen once, from the identifier that the container has at its first request. A namespace can later get or
lose a name, and its name or inode can pass to another namespace. So the container's records are found by its port or
its cookie, and a holder changes only when a new container asks for it.
"""

import asyncio

from weave_py.router.bridge.ports import identity as identities
from weave_py.router.bridge.ports.discovery import INODE_PREFIX
from weave_py.router.bridge.ports.identity import Identity
from weave_py.router.bridge.ports.owners import is_container_id
from weave_py.router.containers.reconcile import RemoveNames
from weave_py.router.containers.table import EndpointTable
from weave_py.shared.ipam.interfaces import IpamError
from weave_py.shared.store.endpoint import ATTACHED_KINDS, Endpoint, Kind

# The kinds whose holder was derived from a namespace. A runtime chooses the others.
_DERIVED_KINDS = (*ATTACHED_KINDS, Kind.FOREIGN, Kind.UNATTACHED)


class Holders:
    """The holders in a table. Methods raise IpamError and OSError."""

    def __init__(self, table: EndpointTable) -> None:
        self._table = table
        self._records = table.records
        self._leases = table.leases

    async def resolve(self, identity: Identity, port: int, *, attaches: bool, shares_processes: bool = False) -> str:
        """Return the holder of a container, which proposes its current identifier. `port` leads to it, or is 0.

        `shares_processes` means that the router sees the same processes as the client.
        """
        for holder in {identity.holder, *(record.holder for record in self._list_own(identity, port))}:
            await self._table.refresh(holder)
        if own := self._list_own(identity, port):
            # Clients of the API may have used several of its identifiers.
            for other in {record.holder for record in own} - {own[0].holder}:
                if not is_container_id(other):
                    await self._rename(
                        [one for one in self._list_own(identity, port) if one.holder == other], own[0].holder
                    )
            return own[0].holder
        if shares_processes and identity.cookie and self._list_collisions(identity):
            await self._table.detach_lingering(identity.holder, identity.cookie)
        await self._resolve_collision(identity)
        if attaches and not port and identity.holder.startswith(INODE_PREFIX):
            await self._end_predecessor(identity.holder)
        return identity.holder

    async def prepare_name(self, container: str, ends_with_container: bool) -> None:
        """Before a registration, remove an ended container's names under this identifier, and find the new one."""
        if container.startswith("weave:"):
            return
        await self._table.refresh(container)
        if not ends_with_container or (self._is_running(container) and not self._list_stopped(container)):
            return
        found = await asyncio.to_thread(identities.search_by_identifier, container, self._table.host.proc)
        for record in self._list_stopped(container):
            if record.namespace == found.cookie:
                self._records.put(record._replace(process=found.process))
        if not self._is_running(container):
            record = self._records.draft(Kind.UNATTACHED, container)
            self._records.put(record._replace(namespace=found.cookie, process=found.process))

    def _list_stopped(self, container: str) -> list[Endpoint]:
        """Return the ports that have outlived the process of a runtime's container, which may run there again."""
        records = self._records.of_holder(container, Kind.ATTACH, Kind.FOREIGN) if is_container_id(container) else []
        return [record for record in records if record.has_port and not record.process]

    def _is_running(self, container: str) -> bool:
        return any(
            one.is_running and container in (one.container, one.holder) for one in self._records.of_container(container)
        )

    def _list_own(self, identity: Identity, port: int) -> list[Endpoint]:
        records = {one.id: one for one in (*self._records.at_port(port), *self._records.in_namespace(identity.cookie))}
        return [one for one in records.values() if one.kind in _DERIVED_KINDS and (one.is_running or one.requests)]

    async def _resolve_collision(self, identity: Identity) -> None:
        """Take a holder from the running namespace that had this identifier before, and give it its inode instead.

        That namespace keeps its names if it was renamed. If it was deleted, they would lead clients to a leftover.
        """
        if not (records := self._list_collisions(identity)):
            return
        cookie = records[0].namespace
        is_renamed = bool(cookie) and await asyncio.to_thread(identities.is_mounted, cookie)
        successor = f"{INODE_PREFIX}{identities.parse_inode(cookie)}" if cookie else f"port:{records[0].port}"
        await self._table.refresh(successor)
        if records := [record for record in self._list_collisions(identity) if record.namespace == cookie]:
            await self._rename(records, successor, keeps_names=is_renamed)

    def _list_collisions(self, identity: Identity) -> list[Endpoint]:
        records = self._records.of_holder(identity.holder, *_DERIVED_KINDS)
        running = (one for one in records if one.is_running and one.namespace != identity.cookie)
        # Several namespaces share the ID of a running container that has created them.
        left = (one for one in running if not one.process or identities.has_ended(one.process, self._table.host.proc))
        return [one for one in left if one.namespace or one.kind in ATTACHED_KINDS]

    async def _rename(self, records: list[Endpoint], successor: str, *, keeps_names: bool = True) -> None:
        """Move records of one holder to another, with their leases."""
        if not records:
            return
        holder, ipam = records[0].holder, self._leases.ipam
        for record in records:
            self._records.put(record._replace(holder=successor, process=""))
        if ipam is not None and (lease := ipam.owned().get(holder)):
            for cidr in lease.cidrs:
                if any(cidr.addr in record.addresses for record in records):
                    ipam.transfer_lease(successor, cidr, is_container=True)
            try:
                await ipam.await_commit()
            except IpamError:
                for record in records:
                    self._records.put(record)
                raise
        if self._is_running(holder):
            # A runtime has started the container again, and has registered names for it.
            self._leases.apply(RemoveNames(holder, frozenset().union(*(record.addresses for record in records))))
        elif keeps_names:
            self._leases.move_names(holder, successor)
        else:
            self._leases.apply(RemoveNames(holder))

    async def _end_predecessor(self, holder: str) -> None:
        """Release what an ended namespace has left, since Linux reuses an inode at once for an unrelated one."""
        # A lease outlasts its container's names, so names without any lease may be the new container's own.
        if self._leases.list_leased(holder):
            self._leases.apply(RemoveNames(holder))
            await self._table.release(holder)
