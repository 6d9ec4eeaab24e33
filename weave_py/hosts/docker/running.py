"""Enters the starts and exits of Docker's containers in the table of endpoints.

A container has a record once the router has given it names, or addresses for WEAVE_CIDR. The record shows the next
router which names came from the engine, and which start of the container has been served.
"""

import contextlib

from weave_py.router.bridge.ports.discovery import map_container_ids
from weave_py.router.bridge.ports.identity import read_process
from weave_py.router.containers.table import EndpointTable
from weave_py.shared.ipam.interfaces import IpamError
from weave_py.shared.store.endpoint import NO_PORT, Endpoint, Kind, Served


class RunningContainers:
    """The records of the kind ENGINE, by container ID."""

    def __init__(self, table: EndpointTable) -> None:
        self._table = table

    def list_ids(self) -> list[str]:
        return [record.holder for record in self._table.records if record.kind is Kind.ENGINE]

    def find(self, ident: str) -> Endpoint | None:
        return next(iter(self._table.records.of_holder(ident, Kind.ENGINE)), None)

    async def note_start(self, ident: str, pid: int) -> None:
        """Remove the interface of a running container's previous start, before this one gets names or addresses."""
        await self._table.refresh(ident)
        if self.find(ident) is not None:
            self._table.records.put(self._describe(ident, pid))

    def note_exit(self, ident: str) -> None:
        self._table.mark_ended(ident, Kind.ENGINE)

    async def clean_up(self, ident: str, *, is_removed: bool) -> None:
        """Reconcile a container after its exit. A removed one does not return, so it gives up its addresses."""
        await self._table.refresh(ident)
        if is_removed and self._table.leases.list_leased(ident):
            await self._table.detach_lingering(ident)
            # IPAM logs a failed commit, and the table repeats the release.
            with contextlib.suppress(IpamError):
                await self._table.release(ident)

    async def set_names(self, ident: str, pid: int, hostnames: tuple[str, ...]) -> None:
        self._table.records.put(self._describe(ident, pid)._replace(runtime_names=hostnames))
        await self._table.commit()

    async def set_served(self, ident: str, served: Served) -> None:
        self._table.records.put(self._describe(ident, served.pid)._replace(served=served))
        await self._table.commit()

    def _describe(self, ident: str, pid: int) -> Endpoint:
        # In another PID namespace than the engine's, this number may belong to any process.
        proc = self._table.host.proc
        process = read_process(pid, proc) if ident in map_container_ids([pid], proc) else ""
        record = self.find(ident) or self._table.records.draft(Kind.ENGINE, ident)
        return record._replace(port=NO_PORT, process=process, absent_since=None)
