"""Converts what earlier releases have stored. Only this module knows the old formats of the router's state.

The steps of `MIGRATIONS` run in their order when the state opens, in one transaction. Each recognises its data by the
names of facts, and deletes those, so it runs once, and again if a rollback has written them anew. The result is what
0.4.0 itself writes, and `user_version` stays 2, so that a rollback to 0.4.0 opens the file.

The functions after the steps read a state without opening it, since a start must refuse before it stops a router.
Old data outside this file is read where it is used:

    data                                                    reader
    files that others can read                              `store.file`, `log`
    a start record without `is_service`                     `store.last_start`
    no MTU and no host records, as in Weave Net's state     `links.mesh_mtu`, `bridge.host_import`
    weave-npc's sandboxes and its history of flows          `policy`
    the clusters' Secret                                    `clusters.members`, `clusters.gateway.publication`
    networks that Docker and podman store                   `docker.options`, `docker.podman_options`
    the CNI configuration, and blocks in the Corefile       `cni.conflist`, `plugin.corefile`

tests/vectors/stored has the files of every release.
"""

import contextlib
import json
import re
import sqlite3
from collections.abc import Callable, Iterator, Mapping
from ipaddress import ip_address, ip_interface
from typing import Any, NamedTuple

from weave_py.shared.config.passwords import PasswordError
from weave_py.shared.ipam.interfaces import EXPOSED
from weave_py.shared.store.endpoint import ENDED, FLOATING_PORT, HOST_PORT, Endpoint, Kind, Served
from weave_py.shared.store.endpoint_rows import create_table, encode_endpoint
from weave_py.shared.store.events import LastLinks
from weave_py.shared.store.file import StateFile, StoreError, query_read_only
from weave_py.shared.store.passwords import read_newest_password
from weave_py.shared.store.rows import FLAG, HANDED_BACK, INHERITED, MESH_MTU, PEER_NAME, RELEASE, upsert_row

Warn = Callable[[str], None]


class Migration(NamedTuple):
    """One step from an old format to the current one."""

    name: str
    last_release: str  # the last one that writes the old format
    facts: tuple[str, ...]  # the names of the old facts, as patterns of SQLite's GLOB
    convert: Callable[[sqlite3.Connection, Mapping[str, Any], Warn], None]  # gets the values of those facts


# --- Docker's networks ---

_MULTICAST, _NO_HAIRPIN = "docker network ", "no hairpin in docker network "


def _convert_docker_networks(connection: sqlite3.Connection, facts: Mapping[str, Any], warn: Warn) -> None:
    """Store the two options of 0.1.0 as JSON. Later releases have written both forms."""
    for network in (name.removeprefix(_MULTICAST) for name in facts if name.startswith(_MULTICAST)):
        name = f"{FLAG}docker options {network}"
        if not connection.execute("SELECT 1 FROM facts WHERE name = ?", (name,)).fetchone():
            options = {"multicast": bool(facts[_MULTICAST + network]), "hairpin": _NO_HAIRPIN + network not in facts}
            upsert_row(connection, "facts", name, json.dumps(options))


# --- the lists of containers ---


class _ContainerLists(NamedTuple):
    """The seven JSON texts in which 0.3.0 describes its containers. Keys are holders, except in `adopted`."""

    adopted: Mapping[str, str] = {}
    cni_holders: list[str] | None = None  # a Kubernetes node has no such list
    cni_networks: tuple[str | None, Mapping[str, str | None]] = None, {}  # that of all leases, and the exceptions
    cookies: Mapping[str, str] = {}
    unattached: Mapping[str, str] = {}
    served: Mapping[str, Served] = {}
    hostnames: Mapping[str, tuple[str, ...]] = {}


def _parse_served(pid: Any, started_at: Any, cidrs: Any) -> Served:
    return Served(int(pid), str(started_at), tuple(str(ip_interface(cidr)) for cidr in cidrs))


def _parse_texts(rows: Any) -> dict[str, str]:
    return {holder: str(text) for holder, text in rows.items()}


# The fact and the parser of each field.
_LISTS: Mapping[str, Callable[[Any], Any]] = {
    "adopted addresses": lambda rows: {str(ip_address(address)): str(holder) for address, holder in rows.items()},
    "cni holders": list,
    "cni networks": lambda pair: (pair[0], dict(pair[1])),
    f"{FLAG}namespace cookies": _parse_texts,
    f"{FLAG}unattached containers": _parse_texts,
    f"{FLAG}docker attachments": lambda rows: {holder: _parse_served(*row) for holder, row in rows.items()},
    f"{FLAG}docker names": lambda rows: {holder: tuple(map(str, row)) for holder, row in rows.items()},
}


def _convert_container_lists(connection: sqlite3.Connection, facts: Mapping[str, Any], warn: Warn) -> None:
    """Give records to the holders that only the lists have. A clean stop of 0.4.0 writes both forms."""
    fields = {}
    for field, (name, parse) in zip(_ContainerLists._fields, _LISTS.items(), strict=True):
        try:
            if name in facts:
                fields[field] = parse(json.loads(facts[name]))
        except (ValueError, TypeError, AttributeError, LookupError, RecursionError) as error:
            warn(f"the state file's entry {name.removeprefix(FLAG)!r} is damaged, and is rebuilt: {error}")
    create_table(connection)
    holders = dict(connection.execute("SELECT id, holder FROM endpoints"))
    known, leases = set(holders.values()), connection.execute("SELECT ident, is_container, cidrs FROM owned").fetchall()
    records = (record for record in _build_records(_ContainerLists(**fields), leases) if record.holder not in known)
    for number, record in enumerate(records, max(holders, default=0) + 1):
        # The host has rebooted since 0.3.0 ran (`predates_release_fact`), so the records are of no current boot.
        upsert_row(connection, "endpoints", *encode_endpoint(record._replace(id=number), boot=""))


def _build_records(lists: _ContainerLists, leases: list[tuple[str, int, str]]) -> Iterator[Endpoint]:
    latest, exceptions = lists.cni_networks
    floating = frozenset(ip_address(text) for text, holder in lists.adopted.items() if holder == text)
    if floating:
        yield Endpoint(0, Kind.BRIDGE, EXPOSED, FLOATING_PORT, adopted=floating)
    attached = {holder: cookie for holder, cookie in lists.cookies.items() if lists.unattached.get(holder) != cookie}
    for holder, is_container, cidrs in leases:
        leased = frozenset(ip_interface(cidr).ip for cidr in cidrs.split())
        adopted = frozenset(ip for ip in leased - floating if lists.adopted.get(str(ip)) == holder)
        record, network = Endpoint(0, Kind.ATTACH, holder, ENDED, adopted=adopted), exceptions.get(holder, latest)
        is_pod = not is_container and network is not None and re.fullmatch("[0-9a-f]{64}(@.*)?", holder)
        if is_pod if lists.cni_holders is None else holder in lists.cni_holders:
            # A lease that ends with its container may include the addresses of `weave attach`.
            granted = frozenset() if is_container else leased - adopted
            yield record._replace(kind=Kind.CNI, network=network, granted=granted)
        elif adopted and holder == EXPOSED:
            yield record._replace(kind=Kind.BRIDGE, port=HOST_PORT)
        elif adopted:
            yield record._replace(namespace=attached.pop(holder, ""))
    for holder, cookie in attached.items():
        yield Endpoint(0, Kind.ATTACH, holder, ENDED, cookie)
    for holder, cookie in lists.unattached.items():
        yield Endpoint(0, Kind.UNATTACHED, holder, ENDED, cookie)
    for holder in sorted({*lists.served, *lists.hostnames}):
        names, served = lists.hostnames.get(holder, ()), lists.served.get(holder)
        yield Endpoint(0, Kind.ENGINE, holder, ENDED, runtime_names=names, served=served)


# --- the steps ---

MIGRATIONS = (
    Migration("Docker's networks", "0.4.0", (f"{_MULTICAST}*", f"{_NO_HAIRPIN}*"), _convert_docker_networks),
    Migration("the lists of containers", "0.4.0", tuple(_LISTS), _convert_container_lists),
)


def run_migrations(file: StateFile, warn: Warn) -> None:
    """Run the steps whose facts exist. A state that has none is not written. Raises StoreError."""
    pending = []
    for step in MIGRATIONS:
        condition = " OR ".join(["name GLOB ?"] * len(step.facts))
        if facts := dict(file.rows(f"SELECT name, value FROM facts WHERE {condition}", *step.facts)):
            pending.append((step, facts))
    if not pending:
        return
    try:
        with file.transaction() as connection:
            for step, facts in pending:
                step.convert(connection, facts, warn)
                connection.executemany("DELETE FROM facts WHERE name = ?", ((name,) for name in facts))
    except StoreError as error:
        # A full disk must not prevent the start, and the leases do not depend on any step.
        warn(f"{error}; the next start converts {' and '.join(step.name for step, _ in pending)}")


# --- reading a state without opening it ---


def predates_release_fact(prefix: str) -> bool:
    """Return whether only releases up to 0.3.0 have run on a state, and Weave Net has not taken it back."""
    # A first start of 0.4.0 that has failed has stored only the MTU, which it does before it creates any device.
    return _has_started_without(prefix, RELEASE, MESH_MTU, HANDED_BACK)


def predates_start_record(prefix: str) -> bool:
    """Return whether only releases up to 0.2.0 have run on a state. They stored no host records either."""
    return _has_started_without(prefix, INHERITED)


def _has_started_without(prefix: str, *facts: str) -> bool:
    with contextlib.suppress(StoreError):
        query = f"SELECT name FROM facts WHERE name IN (?{', ?' * len(facts)})"
        return query_read_only(f"{prefix}data.sqlite", query, PEER_NAME, *facts) == [(PEER_NAME,)]
    return False


def was_encrypted_without_record(prefix: str, links: LastLinks) -> bool:
    """Return whether a state without a start record shows a password: by its last links, or else by a rotation."""
    if links.exist:
        return links.encrypted_at is not None
    try:
        return bool(read_newest_password(f"{prefix}data.sqlite"))
    except PasswordError:
        return True
