"""Records on which machine the state belongs, and empties a state that is a copy of another host's.

The record is a flag, and has the peer name, since it proves nothing about a name that was given later.
"""

import json
from typing import NamedTuple

from mesh.base.names import PeerName, format_peer_name
from weave_py.shared.store.rows import DNS_ADDRESS, FLAG, PEER_NAME, delete_addresses, upsert_row
from weave_py.shared.store.store import ADDRESS_FACTS, LOST, Store

_KEY = "machine"
# This is recorded in place of the product UUID, which some hypervisors change at each power-on.
_VOLATILE = "volatile"
_COPIED = "the state was a copy of another host's, and was set aside"


class Machine(NamedTuple):
    """Hashes of a machine's lasting IDs; empty if unknown."""

    machine_id: str = ""
    product_uuid: str = ""

    def differs_from(self, home: Machine) -> bool:
        return any(ours and theirs not in ("", _VOLATILE, ours) for ours, theirs in zip(self, home, strict=True))

    def confirm(self, home: Machine) -> Machine:
        """Return the record after a confirmed move. A product UUID that has changed alone is ignored from now on."""
        return self if self.differs_from(Machine(home.machine_id)) else self._replace(product_uuid=_VOLATILE)


def read_home(store: Store) -> Machine:
    """Return the machine to which the stored peer name belongs. Raises StoreError."""
    name, *ids = json.loads(store.flag(_KEY) or "[null]")
    return Machine(*ids) if name == store.peer_name() else Machine()


def record_home(store: Store, machine: Machine) -> None:
    """Raises StoreError."""
    store.set_flag(_KEY, json.dumps([store.peer_name(), *machine]))


def set_state_aside(store: Store, name: PeerName) -> str:
    """Take a new name, and delete the addresses and DNS names of the old one. Returns a backup's path.

    The peers and Docker's networks stay. Raises StoreError.
    """
    backup = store.file.copy(format_peer_name(store.peer_name() or name).replace(":", ""))
    had_ring = store.ring() is not None
    with store.file.transaction() as connection:
        delete_addresses(connection)
        connection.execute("DELETE FROM names")
        connection.execute("DELETE FROM exposed")
        connection.execute("DROP TABLE IF EXISTS endpoints")
        for fact in (*ADDRESS_FACTS, FLAG + DNS_ADDRESS):
            connection.execute("DELETE FROM facts WHERE name = ?", (fact,))
        upsert_row(connection, "facts", PEER_NAME, name)
        if had_ring:
            # The router then waits for the ring of its peers, and creates no second one.
            upsert_row(connection, "facts", LOST, _COPIED)
    return backup
