"""Connects this node's weave-npc to the channel `owners`. `weave_py.policy.publication` describes its use.

The router opens the connection, since weave-npc may not use the router's socket. Each side then sends lines of JSON:
weave-npc its full state and then its changes, the router `[PEER, CHANGES]`, and about itself
`[null, {"peer": PEER, "sparse": BOOLEAN}]`. The node's state stays in the mesh while weave-npc is away, but no longer
claims that its descriptions of pods are current.
"""

import asyncio
import contextlib
import json
from collections.abc import Mapping

from mesh.base.names import PeerName
from mesh.gossip.replication import Replica
from mesh.overlay.owners import CHANNEL, OwnerCodec, OwnerTable, Rows, parse_rows
from mesh.topology.density import Density
from weave_py.shared.runtime import npc_client
from weave_py.shared.runtime.component import Component, OpenChannel

_RETRY_S = 0.25
_MAX_LINE_BYTES = 2 << 20
# A weave-npc that falls further behind gets a new connection, with the present state.
_MAX_BACKLOG_BYTES = 64 << 20
# In a sparse mesh, changes are sent at most this often. They never pause, and each batch costs weave-npc a commit.
_SPARSE_BATCH_S = 0.4


class OwnerRelay(Component):
    name = "owners"
    _replica: Replica[Rows]

    def __init__(self, ourself: PeerName, density: Density, path: str = "") -> None:
        self._ourself = ourself
        self._density = density
        density.observers.append(self._send_own_state)
        self._path = path or npc_client.find_socket()
        self._table = OwnerTable(self._forward_changes)
        self._writer: asyncio.StreamWriter | None = None
        self._unsent = bytearray()
        self._is_batching = False

    def open_channels(self, open_channel: OpenChannel) -> None:
        self._replica = Replica(CHANNEL, open_channel, OwnerCodec(), self._table, on_ignored=self._table.notice_ignored)

    async def run(self) -> None:
        while True:
            # `StartCheck` reports a weave-npc that does not answer.
            with contextlib.suppress(OSError, ValueError):
                reader, writer = await asyncio.open_unix_connection(self._path, limit=_MAX_LINE_BYTES)
                try:
                    await self._relay_rows(reader, writer)
                finally:
                    self._writer = None
                    self._unsent.clear()
                    writer.transport.abort()
                    if changes := self._table.remove_signature(self._ourself):
                        self._replica.publish(changes)
            await asyncio.sleep(_RETRY_S)

    async def _relay_rows(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(npc_client.RELAY_GREETING)
        if await reader.readline() != npc_client.RELAY_GREETING:
            return
        self._writer, is_full = writer, True
        self._send_own_state()
        for host in set(self._table.hosts) - {self._ourself}:
            self._forward_changes(host, self._table.full_state(host))
        async for line in reader:
            self._publish_rows(parse_rows(json.loads(line)), is_full=is_full)
            is_full = False

    def _publish_rows(self, rows: Rows, *, is_full: bool) -> None:
        if changes := self._table.store(self._ourself, rows, is_full=is_full):
            self._replica.publish(changes)

    def _send_own_state(self) -> None:
        self._forward_changes(None, {"peer": self._ourself, "sparse": self._density.is_sparse})

    def _forward_changes(self, host: PeerName | None, changes: Mapping[str, object]) -> None:
        if self._writer is not None:
            self._unsent += json.dumps((host, changes)).encode() + b"\n"
            if not self._is_batching:
                self._send_batch()

    def _send_batch(self) -> None:
        batch, self._unsent = self._unsent, bytearray()
        self._is_batching = bool(batch) and self._density.is_sparse
        if self._is_batching:
            asyncio.get_running_loop().call_later(_SPARSE_BATCH_S, self._send_batch)
        if batch and self._writer is not None and not self._writer.is_closing():
            self._writer.write(batch)
            if self._writer.transport.get_write_buffer_size() > _MAX_BACKLOG_BYTES:
                self._writer.transport.abort()
