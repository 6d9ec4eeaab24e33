"""Reads and writes the seven entries in which 0.3.0, the last release that needs them, describes its containers.

Each is a JSON text in the table `facts`. `weave_py.containers.compat` converts them to and from records of endpoints.
This module also recognises a state of 0.2.0 or earlier.
"""

import contextlib
import json
import sqlite3
from collections.abc import Callable, Mapping
from ipaddress import ip_address, ip_interface
from typing import Any, NamedTuple

from weave_py.store.endpoint import Served
from weave_py.store.file import StateFile, StoreError, query_read_only
from weave_py.store.rows import FLAG, INHERITED, PEER_NAME, upsert_row


class ContainerLists(NamedTuple):
    """The entries. The keys of `adopted` are addresses, and all other keys are holders."""

    adopted: Mapping[str, str]
    cni_holders: list[str]
    # The network of all leases, and the exceptions. None means unknown.
    cni_networks: tuple[str | None, Mapping[str, str | None]]
    cookies: Mapping[str, str]
    unattached: Mapping[str, str]
    served: Mapping[str, Served]
    hostnames: Mapping[str, tuple[str, ...]]


def _parse_served(pid: Any, started_at: Any, cidrs: Any) -> Served:
    return Served(int(pid), str(started_at), tuple(str(ip_interface(cidr)) for cidr in cidrs))


NO_LISTS = ContainerLists({}, [], (None, {}), {}, {}, {}, {})
# The name and the parser of each field's entry.
_ENTRIES: Mapping[str, Callable[[Any], Any]] = {
    "adopted addresses": lambda rows: {str(ip_address(address)): holder for address, holder in rows.items()},
    "cni holders": list,
    "cni networks": lambda pair: (pair[0], dict(pair[1])),
    f"{FLAG}namespace cookies": dict,
    f"{FLAG}unattached containers": dict,
    f"{FLAG}docker attachments": lambda rows: {holder: _parse_served(*row) for holder, row in rows.items()},
    f"{FLAG}docker names": lambda rows: {holder: tuple(map(str, row)) for holder, row in rows.items()},
}


def read_container_lists(file: StateFile, warn: Callable[[str], None] = lambda text: None) -> ContainerLists | None:
    """Return the entries, or None if there is none. A damaged one counts as empty. Raises StoreError."""
    texts = dict(
        file.rows(f"SELECT name, value FROM facts WHERE name IN ({', '.join('?' * len(_ENTRIES))})", *_ENTRIES)
    )
    values: list[Any] = list(NO_LISTS)
    for position, (name, parse) in enumerate(_ENTRIES.items()):
        try:
            if name in texts:
                values[position] = parse(json.loads(texts[name]))
        except (ValueError, TypeError, AttributeError, LookupError, RecursionError) as error:
            warn(f"the state file's entry {name.removeprefix(FLAG)!r} is damaged, and is rebuilt: {error}")
    return ContainerLists(*values) if texts else None


def write_container_lists(connection: sqlite3.Connection, lists: ContainerLists) -> None:
    """Replace the entries within a transaction. Empty ones are deleted."""
    for name, value, empty in zip(_ENTRIES, lists, NO_LISTS, strict=True):
        if value == empty:
            connection.execute("DELETE FROM facts WHERE name = ?", (name,))
        else:
            upsert_row(connection, "facts", name, json.dumps(value))


def predates_host_records(prefix: str) -> bool:
    """Return whether only releases up to 0.2.0 have run on a state, without opening a `Store`."""
    with contextlib.suppress(StoreError):
        query = "SELECT name FROM facts WHERE name IN (?, ?)"
        return query_read_only(f"{prefix}data.sqlite", query, PEER_NAME, INHERITED) == [(PEER_NAME,)]
    return False
