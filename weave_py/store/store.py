"""The state of a host that survives restarts, in one SQLite file.

Changes are committed before clients and peers learn of them. On a host with Weave Net's state file, a new store begins
with its content. If our own file was damaged, a new one begins with a record of the loss. `file.py` opens the file,
`schema.py` has the tables, `ipam.py` ring and addresses.
"""

import os
import sqlite3
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from dns.interfaces import EXTERNAL
from mesh.base.names import PeerName, format_peer_name
from weave_py.store import weave_net
from weave_py.store.file import StateFile, StoreError
from weave_py.store.schema import LATEST, Value, checksum, climb

__all__ = ["Exposed", "Name", "Store", "StoreError", "default_prefix"]

_IMAGE_PREFIX = Path("/weavedb/weave")
_HOST_PREFIX = Path("/var/lib/weave/weave")
_FLAG = "flag:"
_DOCKER_NETWORK, _NO_HAIRPIN = "docker network ", "no hairpin in docker network "
_PEER_NAME, _RUNNING, _LOST, _RING = "peer name", "running", "lost", "ring"
_REJOINS = "the ring of this host was discarded to join that of others"
_HANDED_BACK, _WEAVE_NET = "handed back", "weave net file"


class Name(NamedTuple):
    """A name that a user registered."""

    hostname: str
    container: str
    address: str


class Exposed(NamedTuple):
    """An address of this host on the bridge. `masquerade`: traffic that leaves the range gets the host's address."""

    cidr: str
    masquerade: bool


def default_prefix() -> str:
    """The default of `--db-prefix`: in a container image that of 2.8, else the host's directory for state."""
    return str(_IMAGE_PREFIX if _IMAGE_PREFIX.parent.is_dir() else _HOST_PREFIX)


class Store:
    """The state at `prefix` + `data.sqlite`, created if missing. All methods raise StoreError.

    `imported`: the Weave Net file whose state this start took over, or None. `weave_net_wrote`: a Weave Net file that
    was written after that, without a hand-back; it is then unknown which of the two files is right.
    Methods may be called from any thread; one call at a time is carried out, and writes are durable on return.
    """

    def __init__(self, prefix: str) -> None:
        self.imported: str | None = None
        self._weave_net = f"{prefix}data.db"
        self.file = StateFile(prefix, self._begin)
        self.path = self.file.path
        try:
            self._take_again()
            self._lost = self._text(_LOST)
            known = self._text(_WEAVE_NET)
            changed = known is not None and self._weave_net_mark() not in ("", known)
            self.weave_net_wrote = self._weave_net if changed else ""
        except BaseException:
            self.file.close()
            raise

    def close(self) -> None:
        """Close the file."""
        self.file.close()

    # --- content of a new file ---

    def _begin(self, connection: sqlite3.Connection, lost: str | None) -> None:
        if lost is not None:
            # Weave Net's file is older than the lost state: used addresses would be given out again.
            _put(connection, "facts", _LOST, lost)
        elif os.path.exists(self._weave_net):
            self._take(connection, self._weave_net)
        _put(connection, "facts", _WEAVE_NET, self._weave_net_mark())

    def _weave_net_mark(self) -> str:
        """Identifies a version of Weave Net's file; empty if there is none."""
        try:
            found = os.stat(self._weave_net)
        except OSError:
            return ""
        return f"{found.st_mtime_ns} {found.st_size}"

    def _take_again(self) -> None:
        """After a hand-back Weave Net's file is newer than ours, so read it again."""
        if self._fact(_HANDED_BACK) is None:
            return
        with self.file.transaction() as connection:
            if weave_net.is_prepared(self._weave_net):
                # The hand-back was interrupted before the file got its name, so it did not happen.
                pass
            elif os.path.exists(self._weave_net):
                self._take(connection, self._weave_net)
            else:
                _put(connection, "facts", _LOST, f"the state was handed back to {self._weave_net}, which is gone")
            connection.execute("DELETE FROM facts WHERE name = ?", (_HANDED_BACK,))
            _put(connection, "facts", _WEAVE_NET, self._weave_net_mark())

    def _take(self, connection: sqlite3.Connection, source: str) -> None:
        """Replace the state by that of Weave Net, which has no names and no exposed addresses."""
        try:
            state = weave_net.read(source)
        except weave_net.WeaveNetError as error:
            raise StoreError(f"{error}; move it away to start without what it holds") from error
        connection.execute("DELETE FROM facts WHERE name IN (?, ?) OR name LIKE ?", (_PEER_NAME, _RING, f"{_FLAG}%"))
        connection.execute("DELETE FROM owned")
        connection.execute("DELETE FROM direct_peers")
        if state.peer_name is not None:
            _put(connection, "facts", _PEER_NAME, state.peer_name)
        if state.ring is not None:
            _put(connection, "facts", _RING, state.ring)
        for ident, held in state.owned.items():
            _put(connection, "owned", ident, held.is_container, " ".join(held.cidrs))
        for name, value in state.flags.items():
            _put(connection, "facts", _FLAG + name, value)
        connection.executemany("INSERT INTO direct_peers VALUES (?, ?)", enumerate(state.direct_peers))
        self.imported = source

    def weave_net_state(self) -> weave_net.WeaveNetState:
        """The part of the state that Weave Net stores."""
        facts = self.file.rows("SELECT name, value FROM facts WHERE name LIKE ?", f"{_FLAG}%")
        return weave_net.WeaveNetState(
            peer_name=self.peer_name(),
            ring=self.ring(),
            owned=weave_net.holders(self.owned()),
            direct_peers=tuple(self.direct_peers()),
            flags={name.removeprefix(_FLAG): value for name, value in facts},
        )

    def hand_back(self) -> str:
        """Write the state as Weave Net's own file; returns its path. The next start reads that file again.

        Names and exposed addresses stay here. No router of ours may run, which the lock on the state ensures.
        """
        if self._lost is not None:
            raise StoreError(f"there is no state to hand back: {self._lost}")
        try:
            weave_net.write(self._weave_net, self.weave_net_state(), lambda: self._set_fact(_HANDED_BACK, 1))
        except weave_net.WeaveNetError as error:
            self._remove_fact(_HANDED_BACK)
            raise StoreError(str(error)) from error
        return self._weave_net

    def go_down(self, schema: int) -> None:
        """Convert the file to an earlier schema and close it. Data that the schema cannot hold is deleted."""
        if not 1 <= schema <= LATEST:
            raise StoreError(f"there is no schema {schema}: {self.path} has {LATEST}, the first is 1")
        with self.file.transaction() as connection:
            climb(connection, schema)

    # --- facts ---

    @property
    def lost(self) -> str | None:
        """What happened to an unreadable file, or None. Until this is cleared, used addresses may be unknown here."""
        return self._lost

    def clear_lost(self) -> None:
        """The lost state was learned again from the peers."""
        self._remove_fact(_LOST)
        self._lost = None

    def peer_name(self) -> PeerName | None:
        """The name to which ring and addresses belong."""
        value = self._fact(_PEER_NAME)
        return PeerName(value) if isinstance(value, int) else None

    def set_peer_name(self, name: PeerName) -> str | None:
        """Store a name durably. Returns the path of a copy of the state if ring and addresses were deleted.

        They belong to the old name, so they are deleted when it changes.
        """
        before, copy = self.peer_name(), None
        if before not in (None, name) and (self.ring() is not None or self.owned()):
            copy = self.file.copy(format_peer_name(PeerName(before or 0)).replace(":", ""))
        with self.file.transaction() as connection:
            if before not in (None, name):
                _forget_addresses(connection)
            _put(connection, "facts", _PEER_NAME, name)
        return copy

    def forget_addresses(self, word: str) -> str:
        """Delete ring and addresses durably. Returns the path of a copy of the state, which ends in `word`."""
        copy = self.file.copy(word)
        with self.file.transaction() as connection:
            _forget_addresses(connection)
        return copy

    def was_running(self) -> bool:
        """Whether the last run ended without being stopped."""
        return self._fact(_RUNNING) is not None and bool(self.direct_peers())

    def set_running(self, running: bool) -> None:
        """Set the restart marker when the router is up; remove it when it stops."""
        if running:
            self._set_fact(_RUNNING, 1)
        else:
            self._remove_fact(_RUNNING)

    def flag(self, name: str) -> str | None:
        """A flag of a program that runs beside the router (`peer-reclaim` on Kubernetes)."""
        return self._text(_FLAG + name)

    def set_flag(self, name: str, value: str) -> None:
        """Store a flag durably."""
        self._set_fact(_FLAG + name, value)

    def remove_flag(self, name: str) -> None:
        """Remove a flag durably."""
        self._remove_fact(_FLAG + name)

    # --- Docker's networks ---

    def docker_network(self, ident: str) -> bool | None:
        """Whether containers of a network get a multicast route; None for a network that is not known."""
        value = self._fact(_DOCKER_NETWORK + ident)
        return None if value is None else bool(value)

    def docker_hairpin(self, ident: str) -> bool:
        """Whether the ports of a network are in hairpin mode, as they are by default."""
        return self._fact(_NO_HAIRPIN + ident) is None

    def set_docker_network(self, ident: str, multicast: bool, hairpin: bool) -> None:
        """Store these options, which the engine passes only when the network is created."""
        with self.file.transaction() as connection:
            _put(connection, "facts", _DOCKER_NETWORK + ident, int(multicast))
            if not hairpin:
                _put(connection, "facts", _NO_HAIRPIN + ident, 1)

    def remove_docker_network(self, ident: str) -> None:
        """Forget a network."""
        with self.file.transaction() as connection:
            connection.execute("DELETE FROM facts WHERE name IN (?, ?)", (_DOCKER_NETWORK + ident, _NO_HAIRPIN + ident))

    def _fact(self, name: str) -> Value | None:
        rows = self.file.rows("SELECT value FROM facts WHERE name = ?", name)
        value: Value | None = rows[0][0] if rows else None
        return value

    def _text(self, name: str) -> str | None:
        value = self._fact(name)
        return None if value is None else str(value)

    def _set_fact(self, name: str, value: Value) -> None:
        with self.file.transaction() as connection:
            _put(connection, "facts", name, value)

    def _remove_fact(self, name: str) -> None:
        with self.file.transaction() as connection:
            connection.execute("DELETE FROM facts WHERE name = ?", (name,))

    # --- peers ---

    def direct_peers(self) -> list[str]:
        """The peers of the last run, in order, as the operator gave them."""
        return [str(row[0]) for row in self.file.rows("SELECT peer FROM direct_peers ORDER BY position")]

    def set_direct_peers(self, peers: Sequence[str]) -> None:
        """Replace the list durably."""
        with self.file.transaction() as connection:
            connection.execute("DELETE FROM direct_peers")
            connection.executemany("INSERT INTO direct_peers VALUES (?, ?)", enumerate(peers))

    # --- names ---

    def names(self) -> list[Name]:
        """All registered names, in the order of their registration."""
        return [Name(*row) for row in self.file.rows("SELECT hostname, container, address FROM names ORDER BY rowid")]

    def add_name(self, hostname: str, container: str, address: str) -> None:
        """Store a name durably; storing it again changes nothing."""
        with self.file.transaction() as connection:
            _put(connection, "names", hostname, container, address)

    def remove_name(self, hostname: str, container: str, address: str) -> None:
        """Remove a name durably."""
        with self.file.transaction() as connection:
            connection.execute(
                "DELETE FROM names WHERE hostname = ? AND container = ? AND address = ?", (hostname, container, address)
            )

    # --- exposure ---

    def exposed(self) -> list[Exposed]:
        """The host's own addresses on the bridge, in the order of their exposure."""
        rows = self.file.rows("SELECT cidr, masquerade FROM exposed ORDER BY rowid")
        return [Exposed(cidr, bool(masquerade)) for cidr, masquerade in rows]

    def set_exposed(self, cidr: str, masquerade: bool) -> None:
        """Store an address durably."""
        with self.file.transaction() as connection:
            _put(connection, "exposed", cidr, masquerade)

    def remove_exposed(self, cidr: str) -> None:
        """Remove an address durably."""
        with self.file.transaction() as connection:
            connection.execute("DELETE FROM exposed WHERE cidr = ?", (cidr,))

    # --- addresses ---

    def ring(self) -> bytes | None:
        """The last committed ring, a gob value."""
        value = self._fact(_RING)
        return value if isinstance(value, bytes) else None

    def owned(self) -> dict[str, weave_net.Held]:
        """Holders and their addresses, in the order of allocation."""
        rows = self.file.rows("SELECT ident, is_container, cidrs FROM owned ORDER BY rowid")
        return {ident: weave_net.Held(bool(is_container), tuple(cidrs.split())) for ident, is_container, cidrs in rows}

    def commit_addresses(
        self,
        ring: bytes | None,
        owned: Mapping[str, weave_net.Held | None],
        *,
        rejoins: bool = False,
        released: Iterable[str] = (),
    ) -> None:
        """Store a changed ring (None: unchanged) and changed holders (None: removed) in one durable transaction.

        `rejoins`: the ring counts as lost until that of other peers arrives. `released`: addresses whose names are
        deleted, so that no crash leaves a name without its lease.
        """
        with self.file.transaction() as connection:
            if ring is not None:
                _put(connection, "facts", _RING, ring)
            for ident, held in owned.items():
                if held is None:
                    connection.execute("DELETE FROM owned WHERE ident = ?", (ident,))
                else:
                    _put(connection, "owned", ident, held.is_container, " ".join(held.cidrs))
            rows = ((address, EXTERNAL) for address in released)
            connection.executemany("DELETE FROM names WHERE address = ? AND container != ?", rows)
            if rejoins:
                _put(connection, "facts", _LOST, _REJOINS)
        if rejoins:
            self._lost = _REJOINS


_UPSERTS = {
    "facts": "INSERT INTO facts VALUES (?, ?, ?) ON CONFLICT (name) DO UPDATE SET"
    " value = excluded.value, sum = excluded.sum",
    "owned": "INSERT INTO owned VALUES (?, ?, ?, ?) ON CONFLICT (ident) DO UPDATE SET"
    " is_container = excluded.is_container, cidrs = excluded.cidrs, sum = excluded.sum",
    "names": "INSERT INTO names VALUES (?, ?, ?, ?) ON CONFLICT DO NOTHING",
    "exposed": "INSERT INTO exposed VALUES (?, ?, ?) ON CONFLICT (cidr) DO UPDATE SET"
    " masquerade = excluded.masquerade, sum = excluded.sum",
}


def _forget_addresses(connection: sqlite3.Connection) -> None:
    connection.execute("DELETE FROM facts WHERE name = ?", (_RING,))
    connection.execute("DELETE FROM owned")


def _put(connection: sqlite3.Connection, table: str, *values: Value) -> None:
    """Write a row with its checksum, replacing one with the same key. A row keeps its position."""
    connection.execute(_UPSERTS[table], (*values, checksum(*values)))
