"""The state of a host that survives restarts, in one SQLite file.

Changes are committed before clients and peers learn of them. On a host with Weave Net's state file, a new store imports
its content. If our own file was damaged, the new one records the loss. `file.py` opens the file, `schema.py` defines
the tables, and `ipam.py` stores the ring and the addresses. `weave_net.py` is imported late, since few starts
convert a file.
"""

import contextlib
import json
import os
import sqlite3
from collections.abc import Callable, Iterable, Mapping, Sequence
from ipaddress import IPv4Interface
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from dns.interfaces import STATIC_CONTAINER
from mesh.base.names import PeerName, format_peer_name
from weave_py import __version__
from weave_py.shared.ipam.interfaces import EXPOSED
from weave_py.shared.store.endpoint_rows import EndpointRows
from weave_py.shared.store.file import StateFile, StoreError, query_read_only
from weave_py.shared.store.host_records import HostRecords
from weave_py.shared.store.migrations import run_migrations
from weave_py.shared.store.rows import (
    DNS_ADDRESS,
    FLAG,
    HANDED_BACK,
    INHERITED,
    MESH_MTU,
    PEER_NAME,
    RELEASE,
    RING,
    delete_addresses,
    delete_host_addresses,
    parse_ring_number,
    upsert_row,
)
from weave_py.shared.store.schema import LATEST, OwnedCidrs, Value, migrate

if TYPE_CHECKING:
    from weave_py.shared.store.weave_net import WeaveNetState

__all__ = [
    "Store",
    "StoreError",
    "StoredExposure",
    "StoredMtu",
    "StoredName",
    "default_prefix",
    "read_peer_name",
]

_IMAGE_PREFIX = Path("/weavedb/weave")
_HOST_PREFIX = Path("/var/lib/weave/weave")
_RUNNING, LOST = "running", "lost"
_REJOINS = "the ring of this host was discarded to join that of others"
_RELEASES, _FLOATING = "last releases", "floating addresses"
_WEAVE_NET = "weave net file"
_LEFT_RANGE = "left range"
ADDRESS_FACTS = _RELEASES, _FLOATING, INHERITED


class StoredName(NamedTuple):
    """A name that a user registered."""

    hostname: str
    container: str
    address: str


class StoredExposure(NamedTuple):
    """An address of this host on the bridge."""

    cidr: str
    masquerade: bool  # traffic that leaves the range gets the host's address


class StoredMtu(NamedTuple):
    """The MTU of fastdp without `--mtu`."""

    mtu: int
    is_alone: bool  # true until the host has compared it with a peer's MTU


def default_prefix() -> str:
    """The default of `--db-prefix`: Weave Net's in a container image, else the host's state directory."""
    return str(_IMAGE_PREFIX if _IMAGE_PREFIX.parent.is_dir() else _HOST_PREFIX)


def read_peer_name(prefix: str) -> PeerName | None:
    """Return the stored name, if it is readable. Opening a `Store` would import, migrate, and look like a start."""
    from weave_py.shared.store import weave_net

    path, query = f"{prefix}data.sqlite", "SELECT name, value FROM facts WHERE name IN (?, ?)"
    name = None
    with contextlib.suppress(StoreError, weave_net.WeaveNetError):
        facts = dict(query_read_only(path, query, PEER_NAME, HANDED_BACK)) if os.path.exists(path) else None
        name = facts and facts.get(PEER_NAME)
        if facts is None or HANDED_BACK in facts:
            name = weave_net.read(f"{prefix}data.db").peer_name
    return PeerName(name) if isinstance(name, int) else None


def read_direct_peers(prefix: str) -> list[str]:
    """Return the stored peers, in any order, without opening a `Store`. Raises StoreError."""
    return [str(row[0]) for row in query_read_only(f"{prefix}data.sqlite", "SELECT peer FROM direct_peers")]


class Store:
    """The state at `prefix` + `data.sqlite`, created if missing. All methods raise StoreError.

    Methods may be called from any thread. Calls are serialized, and writes are durable on return.
    """

    def __init__(self, prefix: str) -> None:
        # The Weave Net file that this start imported, or None.
        self.imported: str | None = None
        self._weave_net_path = f"{prefix}data.db"
        self.file = StateFile(prefix, self._fill_new_file)
        self.path = self.file.path
        self.endpoints = EndpointRows(self.file)
        # What the migrations could not convert.
        self.warnings: list[str] = []
        try:
            run_migrations(self.file, self.warnings.append)
            self._import_after_hand_back()
            # No router had started on this state when it was opened.
            self.is_new = self.peer_name() is None
            # What happened to an unreadable file, or None. Until it is cleared, used addresses may be unknown here.
            self.lost = self._read_text_fact(LOST)
            fingerprint = self._read_text_fact(_WEAVE_NET)
            changed = fingerprint is not None and self._fingerprint_weave_net() not in ("", fingerprint)
            # A Weave Net file that was written after the import, without a hand-back. It is then unknown which of the
            # two files is current.
            self.weave_net_wrote = self._weave_net_path if changed else ""
        except BaseException:
            self.file.close()
            raise

    def close(self) -> None:
        self.file.close()

    # --- content of a new file ---

    def _fill_new_file(self, connection: sqlite3.Connection, lost: str | None) -> None:
        upsert_row(connection, "facts", RELEASE, __version__)
        if lost is not None:
            # Weave Net's file is older than the lost state: importing it would allocate used addresses again.
            upsert_row(connection, "facts", LOST, lost)
        elif os.path.exists(self._weave_net_path):
            self._import_weave_net(connection, self._weave_net_path)
        upsert_row(connection, "facts", _WEAVE_NET, self._fingerprint_weave_net())

    def _fingerprint_weave_net(self) -> str:
        """Return a fingerprint (time and size) of Weave Net's file; empty if there is none."""
        try:
            status = os.stat(self._weave_net_path)
        except OSError:
            return ""
        return f"{status.st_mtime_ns} {status.st_size}"

    def _import_after_hand_back(self) -> None:
        """Import Weave Net's file again after a hand-back, because it is then newer than ours."""
        if self._read_fact(HANDED_BACK) is None:
            return
        from weave_py.shared.store import weave_net

        with self.file.transaction() as connection:
            if weave_net.is_prepared(self._weave_net_path):
                # The hand-back was interrupted before the file was renamed into place, so it did not happen.
                pass
            elif os.path.exists(self._weave_net_path):
                self._import_weave_net(connection, self._weave_net_path)
            else:
                upsert_row(
                    connection, "facts", LOST, f"the state was handed back to {self._weave_net_path}, which is gone"
                )
            connection.execute("DELETE FROM facts WHERE name = ?", (HANDED_BACK,))
            upsert_row(connection, "facts", _WEAVE_NET, self._fingerprint_weave_net())

    def _import_weave_net(self, connection: sqlite3.Connection, source: str) -> None:
        from weave_py.shared.store.weave_net_import import import_state

        import_state(connection, source)
        self.imported = source

    def weave_net_state(self) -> WeaveNetState:
        """The part of the state that Weave Net stores."""
        from weave_py.shared.store import weave_net

        facts = self.file.rows("SELECT name, value FROM facts WHERE name LIKE ?", f"{FLAG}%")
        return weave_net.WeaveNetState(
            peer_name=self.peer_name(),
            ring=self.ring(),
            owned=weave_net.convert_docker_owners(self.owned()),
            direct_peers=tuple(self.direct_peers()),
            flags={name.removeprefix(FLAG): value for name, value in facts},
        )

    def hand_back(self) -> str:
        """Write the state as Weave Net's own file, for a rollback; returns its path. The next start imports it again.

        DNS names and exposed addresses stay here. The lock on the state ensures that no weave_py router runs.
        """
        from weave_py.shared.store import weave_net

        if self.lost is not None:
            raise StoreError(f"there is no state to hand back: {self.lost}")
        try:
            weave_net.write(self._weave_net_path, self.weave_net_state(), lambda: self._set_fact(HANDED_BACK, 1))
        except weave_net.WeaveNetError as error:
            self._remove_fact(HANDED_BACK)
            raise StoreError(str(error)) from error
        return self._weave_net_path

    def downgrade_schema(self, schema: int) -> str | None:
        """Downgrade the file, which deletes what an earlier schema cannot hold. Returns the path of a backup then."""
        if not 1 <= schema <= LATEST:
            raise StoreError(f"there is no schema {schema}: {self.path} has {LATEST}, the first is 1")
        backup = self.file.copy(f"schema-{LATEST}") if schema < LATEST else None
        with self.file.transaction() as connection:
            migrate(connection, schema)
        return backup

    # --- facts ---

    def clear_lost(self) -> None:
        """Record that the lost state has been recovered from the peers."""
        self._remove_fact(LOST)
        self.lost = None

    def peer_name(self) -> PeerName | None:
        """The peer name that owns the stored ring and addresses."""
        value = self._read_fact(PEER_NAME)
        return PeerName(value) if isinstance(value, int) else None

    def set_peer_name(self, name: PeerName) -> str | None:
        """Store the peer name durably. A change of name deletes the ring and the addresses, which belong to the old
        one. Returns the path of a backup of the state if any were deleted.
        """
        previous, copy = self.peer_name(), None
        if previous not in (None, name) and (self.ring() is not None or self.owned()):
            copy = self.file.copy(format_peer_name(PeerName(previous or 0)).replace(":", ""))
        with self.file.transaction() as connection:
            if previous not in (None, name):
                delete_addresses(connection)
            upsert_row(connection, "facts", PEER_NAME, name)
        return copy

    def forget_addresses(self, suffix: str, has_ended: Callable[[int], bool] = lambda number: False) -> str:
        """Delete the ring and the leases durably. Returns the path of a backup, which ends in `suffix`.

        `has_ended` selects, as integers, the host's own addresses that are deleted too, with their names.
        """
        copy = self.file.copy(suffix)
        with self.file.transaction() as connection:
            delete_addresses(connection)
            delete_host_addresses(connection, has_ended)
        return copy

    def was_running(self) -> bool:
        """Whether the previous incarnation of the router ended without a clean stop."""
        return self._read_fact(_RUNNING) is not None and bool(self.direct_peers())

    def set_running(self, running: bool) -> None:
        """Set the restart marker and store this release when the router is up; remove the marker when it stops."""
        if running:
            # The records that the start has imported need no commit of their own.
            with self.endpoints.transaction() as connection:
                upsert_row(connection, "facts", _RUNNING, 1)
                upsert_row(connection, "facts", RELEASE, __version__)
        else:
            self._remove_fact(_RUNNING)

    def flag(self, name: str) -> str | None:
        """A flag of a program that runs beside the router (`peer-reclaim` on Kubernetes)."""
        return self._read_text_fact(FLAG + name)

    def set_flag(self, name: str, value: str) -> None:
        self._set_fact(FLAG + name, value)

    def remove_flag(self, name: str) -> None:
        self._remove_fact(FLAG + name)

    def floating_addresses(self) -> dict[str, list[int]]:
        """The addresses of this host's ranges that other hosts last advertised, each with those peers."""
        return dict(json.loads(self._read_text_fact(_FLOATING) or "{}"))

    def set_floating_addresses(self, hosts: Mapping[str, Iterable[int]]) -> None:
        self._set_fact(_FLOATING, json.dumps({address: sorted(names) for address, names in hosts.items()}))

    def mesh_mtu(self) -> StoredMtu | None:
        text = self._read_text_fact(MESH_MTU)
        return None if text is None else StoredMtu(*json.loads(text))

    def set_mesh_mtu(self, value: StoredMtu) -> None:
        self._set_fact(MESH_MTU, json.dumps(value))

    def _read_fact(self, name: str) -> Value | None:
        rows = self.file.rows("SELECT value FROM facts WHERE name = ?", name)
        value: Value | None = rows[0][0] if rows else None
        return value

    def _read_text_fact(self, name: str) -> str | None:
        value = self._read_fact(name)
        return None if value is None else str(value)

    def _set_fact(self, name: str, value: Value) -> None:
        with self.file.transaction() as connection:
            upsert_row(connection, "facts", name, value)

    def _remove_fact(self, name: str) -> None:
        with self.file.transaction() as connection:
            connection.execute("DELETE FROM facts WHERE name = ?", (name,))

    # --- peers ---

    def direct_peers(self) -> list[str]:
        """The peers of the previous incarnation, in order, as the operator gave them."""
        return [str(row[0]) for row in self.file.rows("SELECT peer FROM direct_peers ORDER BY position")]

    def set_direct_peers(self, peers: Sequence[str]) -> None:
        with self.file.transaction() as connection:
            connection.execute("DELETE FROM direct_peers")
            connection.executemany("INSERT INTO direct_peers VALUES (?, ?)", enumerate(peers))

    # --- DNS names ---

    def names(self) -> list[StoredName]:
        """All registered names, in the order of their registration."""
        return [
            StoredName(*row) for row in self.file.rows("SELECT hostname, container, address FROM names ORDER BY rowid")
        ]

    def add_name(self, hostname: str, container: str, address: str) -> None:
        """Store a name durably; storing it again changes nothing."""
        with self.file.transaction() as connection:
            upsert_row(connection, "names", hostname, container, address)

    def remove_name(self, hostname: str, container: str, address: str) -> None:
        with self.file.transaction() as connection:
            connection.execute(
                "DELETE FROM names WHERE hostname = ? AND container = ? AND address = ?", (hostname, container, address)
            )

    # --- exposure ---

    def has_host_records(self) -> bool:
        """Whether `set_host_records` has written to this state."""
        return self._read_fact(INHERITED) is not None

    def host_records(self) -> HostRecords:
        dns, rows = self.dns_address(), dict(self.exposed())
        exposed = {IPv4Interface(cidr): masquerade for cidr, masquerade in rows.items()}
        records = HostRecords(exposed, IPv4Interface(dns) if dns else None)
        for cidr, masquerade, is_repaired in json.loads(self._read_text_fact(INHERITED) or "[]"):
            # Only the DNS server's was written with a row. Any other was exposed or hidden since.
            if (cidr in rows) == (cidr == dns):
                records = records.inherit(IPv4Interface(cidr), rows.get(cidr, masquerade), is_repaired=is_repaired)
        return records

    def set_host_records(self, records: HostRecords) -> None:
        """Replace the records. The rows of `exposed` are those that a start restores, so the others are a fact."""
        inherited = [(str(cidr), records.exposed[cidr], is_repaired) for cidr, is_repaired in records.inherited.items()]
        with self.file.transaction() as connection:
            connection.execute("DELETE FROM exposed")
            connection.execute("DELETE FROM facts WHERE name = ?", (FLAG + DNS_ADDRESS,))
            for address in records.list_restored():
                if address in records.exposed:
                    upsert_row(connection, "exposed", str(address), records.exposed[address])
            if records.dns is not None:
                upsert_row(connection, "facts", FLAG + DNS_ADDRESS, str(records.dns))
            upsert_row(connection, "facts", INHERITED, json.dumps(inherited))

    def exposed(self) -> list[StoredExposure]:
        """The host's own addresses on the bridge, in the order of their exposure."""
        rows = self.file.rows("SELECT cidr, masquerade FROM exposed ORDER BY rowid")
        return [StoredExposure(cidr, bool(masquerade)) for cidr, masquerade in rows]

    def remove_exposed(self, cidr: str) -> None:
        with self.file.transaction() as connection:
            connection.execute("DELETE FROM exposed WHERE cidr = ?", (cidr,))

    def forget_host_addresses(self, has_ended: Callable[[int], bool]) -> None:
        """Delete the leases, records and names of the host's addresses that `has_ended` selects, as integers."""
        with self.file.transaction() as connection:
            delete_host_addresses(connection, has_ended)
            leases = self.owned().get(EXPOSED, OwnedCidrs(False, ())).cidrs
            if kept := [cidr for cidr in leases if not has_ended(parse_ring_number(cidr))]:
                upsert_row(connection, "owned", EXPOSED, False, " ".join(kept))
            else:
                connection.execute("DELETE FROM owned WHERE ident = ?", (EXPOSED,))

    def dns_address(self) -> str | None:
        """The DNS server's address on the bridge, with its prefix length."""
        return self.flag(DNS_ADDRESS)

    def set_dns_address(self, cidr: str | None) -> None:
        if cidr is None:
            self.remove_flag(DNS_ADDRESS)
        else:
            self.set_flag(DNS_ADDRESS, cidr)

    # --- addresses ---

    def ring(self) -> bytes | None:
        """The last committed ring, a gob value."""
        value = self._read_fact(RING)
        return value if isinstance(value, bytes) else None

    def range_left_at(self, universe: str) -> int | None:
        """The Unix time at which this host last discarded a ring that had other peers, if it was of this range."""
        left, _, seconds = (self._read_text_fact(_LEFT_RANGE) or "").partition(" ")
        return int(seconds) if left == universe else None

    def set_left_range(self, universe: str, now: int) -> None:
        self._set_fact(_LEFT_RANGE, f"{universe} {now}")

    def clear_left_range(self) -> None:
        self._remove_fact(_LEFT_RANGE)

    def owned(self) -> dict[str, OwnedCidrs]:
        """The owners and their addresses, in the order of allocation."""
        rows = self.file.rows("SELECT ident, is_container, cidrs FROM owned ORDER BY rowid")
        return {ident: OwnedCidrs(bool(is_container), tuple(cidrs.split())) for ident, is_container, cidrs in rows}

    def last_releases(self) -> bytes:
        """The IPv4 addresses that were released last, packed, the oldest first."""
        value = self._read_fact(_RELEASES)
        return value if isinstance(value, bytes) else b""

    def commit_addresses(
        self,
        ring: bytes | None,
        owned: Mapping[str, OwnedCidrs | None],
        *,
        rejoins: bool = False,
        released: Iterable[str] = (),
        last_releases: bytes | None = None,
    ) -> None:
        """Store a changed ring (None: unchanged) and changed owners (None: removed) in one durable transaction.

        With `rejoins`, the ring counts as lost until the peers' ring arrives. The DNS names of the `released`
        addresses are deleted too, so that no crash leaves a name without its lease. The changed records of endpoints
        are part of the transaction.
        """
        with self.endpoints.transaction() as connection:
            if ring is not None:
                upsert_row(connection, "facts", RING, ring)
            if last_releases is not None:
                upsert_row(connection, "facts", _RELEASES, last_releases)
            for ident, allocation in owned.items():
                if allocation is None:
                    connection.execute("DELETE FROM owned WHERE ident = ?", (ident,))
                else:
                    upsert_row(connection, "owned", ident, allocation.is_container, " ".join(allocation.cidrs))
            rows = ((address, STATIC_CONTAINER) for address in released)
            connection.executemany("DELETE FROM names WHERE address = ? AND container != ?", rows)
            if rejoins:
                upsert_row(connection, "facts", LOST, _REJOINS)
        if rejoins:
            self.lost = _REJOINS
