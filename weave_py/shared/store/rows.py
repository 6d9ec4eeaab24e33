"""The statements that several of the store's transactions share. The caller opens the transaction."""

import sqlite3
from collections.abc import Callable
from ipaddress import ip_interface

from weave_py.shared.ipam.inet6 import extract_ipv4
from weave_py.shared.ipam.interfaces import EXPOSED
from weave_py.shared.store.schema import Value, checksum

# Names in the table `facts`. A flag's name, such as `DNS_ADDRESS`, follows the prefix `FLAG`.
FLAG, RING, DNS_ADDRESS, PEER_NAME = "flag:", "ring", "address of names", "peer name"
INHERITED, RELEASE, MESH_MTU, HANDED_BACK = "inherited addresses", "release", "mesh mtu", "handed back"
_UPSERTS = {
    "facts": "INSERT INTO facts VALUES (?, ?, ?) ON CONFLICT (name) DO UPDATE SET"
    " value = excluded.value, sum = excluded.sum",
    "owned": "INSERT INTO owned VALUES (?, ?, ?, ?) ON CONFLICT (ident) DO UPDATE SET"
    " is_container = excluded.is_container, cidrs = excluded.cidrs, sum = excluded.sum",
    "names": "INSERT INTO names VALUES (?, ?, ?, ?) ON CONFLICT DO NOTHING",
    "exposed": "INSERT INTO exposed VALUES (?, ?, ?) ON CONFLICT (cidr) DO UPDATE SET"
    " masquerade = excluded.masquerade, sum = excluded.sum",
    "endpoints": "REPLACE INTO endpoints VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
}


def delete_addresses(connection: sqlite3.Connection) -> None:
    connection.execute("DELETE FROM facts WHERE name = ?", (RING,))
    connection.execute("DELETE FROM owned")


def read_host_leases(connection: sqlite3.Connection) -> set[int]:
    rows = connection.execute("SELECT cidrs FROM owned WHERE ident = ?", (EXPOSED,))
    return {parse_ring_number(cidr) for (cidrs,) in rows for cidr in cidrs.split()}


def delete_host_addresses(connection: sqlite3.Connection, has_ended: Callable[[int], bool]) -> None:
    """Delete the rows that would restore an address of the host, or its names, after its lease has ended."""
    for table, column, condition in (
        ("exposed", "cidr", "1"),
        ("facts", "value", f"name = '{FLAG}{DNS_ADDRESS}'"),
        ("names", "address", f"container = '{EXPOSED}'"),
    ):
        rows = connection.execute(f"SELECT {column} FROM {table} WHERE {condition}")
        ended = [row for row in rows if has_ended(parse_ring_number(row[0]))]
        connection.executemany(f"DELETE FROM {table} WHERE {condition} AND {column} = ?", ended)


def parse_ring_number(address: str) -> int:
    """Return an IPv4 address as an integer; for an IPv6 address, the one from which it was derived."""
    return int(extract_ipv4(ip_interface(address).ip))


def upsert_row(connection: sqlite3.Connection, table: str, *values: Value) -> None:
    """Write a row with its checksum, replacing one with the same key. A row keeps its position."""
    connection.execute(_UPSERTS[table], (*values, checksum(*values)))
