"""Copies the content of Weave Net's state file into ours. The caller opens the transaction."""

import sqlite3

from weave_py.shared.store import weave_net
from weave_py.shared.store.file import StoreError
from weave_py.shared.store.rows import FLAG, PEER_NAME, RING, delete_host_addresses, read_host_leases, upsert_row


def import_state(connection: sqlite3.Connection, source: str) -> None:
    """Replace our state with Weave Net's, which has no DNS names and no exposed addresses.

    Ours stay, except for the host's addresses that Weave Net has freed: a container may have them now. Raises
    StoreError.
    """
    try:
        state = weave_net.read(source)
    except weave_net.WeaveNetError as error:
        raise StoreError(f"{error}; move it away to start without its state") from error
    handed_back = read_host_leases(connection)
    # A hand-back hides from Weave Net that these leases end with their containers.
    marked = set(connection.execute("SELECT ident, cidrs FROM owned WHERE is_container"))
    connection.execute("DELETE FROM facts WHERE name IN (?, ?) OR name LIKE ?", (PEER_NAME, RING, f"{FLAG}%"))
    connection.execute("DELETE FROM owned")
    connection.execute("DELETE FROM direct_peers")
    if state.peer_name is not None:
        upsert_row(connection, "facts", PEER_NAME, state.peer_name)
    if state.ring is not None:
        upsert_row(connection, "facts", RING, state.ring)
    for ident, allocation in state.owned.items():
        cidrs = " ".join(allocation.cidrs)
        upsert_row(connection, "owned", ident, allocation.is_container or (ident, cidrs) in marked, cidrs)
    for name, value in state.flags.items():
        upsert_row(connection, "facts", FLAG + name, value)
    connection.executemany("INSERT INTO direct_peers VALUES (?, ?)", enumerate(state.direct_peers))
    freed = handed_back - read_host_leases(connection)
    delete_host_addresses(connection, lambda number: number in freed)
