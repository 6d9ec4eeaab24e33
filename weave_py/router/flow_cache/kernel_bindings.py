"""Copies the mesh's IP-to-MAC bindings into the eBPF map of the flow cache, direct routing and directed ARP.

The map has each address that exactly one host claims. When an entry changes or goes, its flows expire.
A router that stops loses its bindings at once, while its kernel goes on sending for some seconds. Its entries are
therefore retained for a while, and so are those that this router inherits.
"""

import asyncio
import logging
from itertools import islice, takewhile

from fastdp.offload_maps import KernelBinding
from fastdp.offload_state import OffloadState
from weave_py.router.containers.bindings import Bindings
from weave_py.shared.runtime.component import Component
from weave_py.shared.runtime.finding import Severity
from weave_py.shared.runtime.problems import Problem, ProblemType
from weave_py.shared.runtime.reconciler import Reconciler
from weave_py.shared.runtime.timing import TIMING

# This many entries are written in one turn of the event loop.
_BATCH = 1000
_UNWRITTEN = ProblemType(
    "kernel-bindings-unwritten",
    "kernel",
    Severity.WARNING,
    "the flow cache and direct routing lack the containers' addresses: {error}",
    "remove the cause; the router then writes them by itself",
)
_FULL = ProblemType(
    "kernel-bindings-full",
    "kernel",
    Severity.WARNING,
    "the kernel's map holds only {count} addresses, so traffic to the others takes the slower path",
    "reboot this host, since the map is from an earlier release",
)


class KernelBindings(Component):
    """The writer of the map."""

    name = "kernel-bindings"

    def __init__(self, bindings: Bindings, offload: OffloadState, log: logging.Logger) -> None:
        self._bindings = bindings
        self._offload = offload
        self._entries: dict[bytes, KernelBinding] = {}
        # When each retained entry is deleted, the earliest first.
        self._retained_until: dict[bytes, float] = {}
        self._changed: set[bytes] = set()
        self._is_in_sync = False
        self._full = Problem(_FULL, log)
        self._reconciler = Reconciler(self.name, self._update_map, log, retry=TIMING.binding_retry, failure=_UNWRITTEN)
        bindings.observers.append(self._on_binding_changed)

    def _on_binding_changed(self, address: bytes) -> None:
        self._changed.add(address)
        self._reconciler.wake()

    async def run(self) -> None:
        await asyncio.sleep(TIMING.startup_deferral)
        await self._reconciler.run()

    async def _update_map(self) -> None:
        loop = asyncio.get_running_loop()
        if not self._is_in_sync:
            self._entries = await asyncio.to_thread(self._offload.list_bindings)
            self._retained_until = dict.fromkeys(self._entries, loop.time() + TIMING.binding_retention)
        # After an error, the map is read again.
        self._is_in_sync = False
        self._write_changes(loop.time())
        self._is_in_sync = True
        if self._changed:
            self._reconciler.wake()
        elif self._retained_until:
            self._reconciler.wake(next(iter(self._retained_until.values())) - loop.time())

    def _write_changes(self, now: float) -> None:
        """Update a batch of the entries that have changed or expired. After an error, the next call does so again."""
        expired = takewhile(lambda address: self._retained_until[address] <= now, self._retained_until)
        for address in {*islice(self._changed, _BATCH), *islice(expired, _BATCH)}:
            self._write_entry(address, now)
            self._changed.discard(address)
        if not self._changed:
            # A set keeps the slots of its largest size, and each iteration would visit them.
            self._changed.clear()

    def _write_entry(self, address: bytes, now: float) -> None:
        previous, entry = self._entries.get(address), self._build_entry(address)
        if previous is not None and self._is_retained(address, previous, now):
            return
        self._retained_until.pop(address, None)
        if entry == previous:
            return
        if entry is None:
            self._offload.delete_binding(address)
            del self._entries[address]
        elif previous is None and len(self._entries) >= self._offload.max_bindings:
            self._full.set(count=self._offload.max_bindings)
        else:
            self._offload.set_binding(address, entry, now)
            self._entries[address] = entry
        if previous is not None:
            self._offload.revoke_flows((address,))

    def _build_entry(self, address: bytes) -> KernelBinding | None:
        table = self._bindings.table
        binding = table.get(address)
        if binding is None:
            return None
        if binding.host == table.ourself:
            return KernelBinding(binding.mac, None, self._bindings.ports.get(address, 0))
        return KernelBinding(binding.mac, binding.host)

    def _is_retained(self, address: bytes, entry: KernelBinding, now: float) -> bool:
        """Return whether an entry stays because nobody claims its address and its host has lost all its bindings."""
        table = self._bindings.table
        if table.claims(address) or entry.host is None or table.full_state(entry.host):
            return False
        return now < self._retained_until.setdefault(address, now + TIMING.binding_retention)
