"""The store's schemas, as migration steps from one version to the next and back.

A released step never changes; later changes are new steps. Since schema 2 every row has a checksum of its values,
because SQLite detects a damaged page but not a changed value.
"""

import sqlite3
import zlib
from typing import NamedTuple

Value = str | int | bytes


class OwnedCidrs(NamedTuple):
    """The addresses of one identifier, as `10.32.0.1/12`."""

    is_container: bool
    cidrs: tuple[str, ...]


class Migration(NamedTuple):
    """The SQL statements of one step, up and down."""

    up: tuple[str, ...]
    down: tuple[str, ...]


MIGRATIONS = (
    Migration(
        up=("CREATE TABLE direct_peers (position INTEGER PRIMARY KEY, peer TEXT NOT NULL)",),
        down=("DROP TABLE direct_peers",),
    ),
    Migration(
        up=(
            "CREATE TABLE facts (name TEXT PRIMARY KEY, value NOT NULL, sum INTEGER NOT NULL) WITHOUT ROWID",
            "CREATE TABLE owned (ident TEXT PRIMARY KEY, is_container INTEGER NOT NULL, cidrs TEXT NOT NULL,"
            " sum INTEGER NOT NULL)",
            "CREATE TABLE names (hostname TEXT NOT NULL, container TEXT NOT NULL, address TEXT NOT NULL,"
            " sum INTEGER NOT NULL, PRIMARY KEY (hostname, container, address))",
            "CREATE TABLE exposed (cidr TEXT PRIMARY KEY, masquerade INTEGER NOT NULL, sum INTEGER NOT NULL)",
        ),
        down=("DROP TABLE exposed", "DROP TABLE names", "DROP TABLE owned", "DROP TABLE facts"),
    ),
)
LATEST = len(MIGRATIONS)
# No step creates this table, since released routers refuse a higher schema. Its first row does (`endpoint_rows`).
ENDPOINTS_TABLE = (
    "CREATE TABLE endpoints (id INTEGER PRIMARY KEY, kind TEXT NOT NULL, holder TEXT NOT NULL, boot TEXT NOT NULL,"
    " port INTEGER NOT NULL, namespace TEXT NOT NULL, process TEXT NOT NULL, granted TEXT NOT NULL,"
    " adopted TEXT NOT NULL, network TEXT NOT NULL, runtime_names TEXT NOT NULL, served TEXT NOT NULL,"
    " sum INTEGER NOT NULL)"
)
_CHECKSUMMED_TABLES = ("facts", "owned", "names", "exposed")


def checksum(*values: Value) -> int:
    """The checksum of a row's other values, in order. Text and bytes with the same content differ."""
    total = 0
    for value in values:
        if isinstance(value, bytes):
            kind, content = b"b", value
        elif isinstance(value, str):
            kind, content = b"s", value.encode()
        else:
            kind, content = b"i", b"%d" % value
        total = zlib.crc32(b"%s%d:%s" % (kind, len(content), content), total)
    return total


def read_schema_version(connection: sqlite3.Connection) -> int:
    """Return the schema version of a file; 0 if it has none."""
    return int(connection.execute("PRAGMA user_version").fetchone()[0])


def migrate(connection: sqlite3.Connection, target: int = LATEST) -> None:
    """Upgrade or downgrade to a schema, within the caller's transaction. Raises sqlite3.Error."""
    current = read_schema_version(connection)
    statements = [statement for step in MIGRATIONS[current:target] for statement in step.up]
    statements += [statement for step in reversed(MIGRATIONS[target:current]) for statement in step.down]
    for statement in statements:
        connection.execute(statement)
    # This is part of the transaction, as is the file's header.
    connection.execute(f"PRAGMA user_version={target:d}")


def find_damage(connection: sqlite3.Connection, schema: int) -> str | None:
    """Describe the damage in a file with this schema, or return None. Raises sqlite3.Error."""
    # SQLite finds damaged pages, the checksums find damaged values.
    verdict = connection.execute("PRAGMA integrity_check(1)").fetchone()[0]
    if verdict != "ok":
        return str(verdict).splitlines()[-1]
    definitions = dict(connection.execute("SELECT name, sql FROM sqlite_master"))
    further = {"endpoints": ENDPOINTS_TABLE} if "endpoints" in definitions else {}
    expected = {statement for step in MIGRATIONS[:schema] for statement in step.up}.union(further.values())
    if not expected.issubset(definitions.values()):
        return "its tables are not the ones that were made"
    for table in (*_CHECKSUMMED_TABLES, *further) if schema > 1 else ():
        for row in connection.execute(f"SELECT * FROM {table}"):
            if row[-1] != checksum(*row[:-1]):
                return f"a row of {table} does not have its sum"
    return None
