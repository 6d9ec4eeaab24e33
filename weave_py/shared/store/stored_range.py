"""Finds the address ranges of a host whose command line and configuration name none.

It takes no lock, because the router that is being replaced may still run.
"""

import contextlib
import os
from typing import Any

from mesh.base.names import PeerName
from mesh.gob import GobError
from weave_py.shared.arguments.fields import Flag
from weave_py.shared.config.flags import Flags
from weave_py.shared.ipam import wire
from weave_py.shared.store.file import StoreError, query_read_only
from weave_py.shared.store.last_start import read_record
from weave_py.shared.store.migrations import predates_start_record
from weave_py.shared.store.rows import RING
from weave_py.shared.store.store import default_prefix


def find_range_settings(flags: Flags) -> dict[Flag[Any], str]:
    """Return the stored range, if there is one, with its default subnet and IPv6 settings unless `flags` have them.

    The range is empty if allocation was turned off.
    """
    prefix = _get_prefix(flags)
    record = read_record(prefix)
    recorded = record.flags if record and record.flags else {}
    last_range = recorded.get(Flags.ipalloc_range.name)
    # The ring exists only since the first allocation, but the record may be older than a rollback.
    stored = "" if last_range == "" else _read_ring_range(prefix) or last_range
    if stored is None:
        return {}
    dependents: list[Flag[Any]] = [Flags.ipalloc_default_subnet]
    if Flags.ipalloc_range6 not in flags.texts:
        dependents += Flags.ipalloc_range6, Flags.family_order
    kept = {flag: recorded[flag.name] for flag in dependents if flag.name in recorded and flag not in flags.texts}
    return {Flags.ipalloc_range: stored, **(kept if stored == last_range else {})}


def has_started_before(flags: Flags) -> bool:
    """Return whether a router has run on this state."""
    prefix = _get_prefix(flags)
    return read_record(prefix) is not None or predates_start_record(prefix)


def read_ring_owners(prefix: str) -> set[PeerName]:
    """Return the peers that own a part of the stored ring."""
    with contextlib.suppress(StoreError, GobError):
        if isinstance(ring := _read_ring(prefix), bytes):
            return {entry.peer for entry in wire.decode_ring(ring).entries}
    return set()


def _get_prefix(flags: Flags) -> str:
    # The router runs in `/`.
    return os.path.join("/", flags.db_prefix or default_prefix())


def _read_ring_range(prefix: str) -> str | None:
    # The router reports a state that cannot be read.
    with contextlib.suppress(StoreError, GobError):
        if isinstance(ring := _read_ring(prefix), bytes):
            return wire.format_bounds(wire.decode_ring(ring).bounds)
    return None


def _read_ring(prefix: str) -> object:
    if os.path.exists(path := f"{prefix}data.sqlite"):
        return next((ring for (ring,) in query_read_only(path, "SELECT value FROM facts WHERE name = ?", RING)), None)
    if os.path.exists(path := f"{prefix}data.db"):
        from weave_py.shared.store import weave_net

        with contextlib.suppress(weave_net.WeaveNetError):
            return weave_net.read(path).ring
    return None
