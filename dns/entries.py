"""An entry of the registry, and the merge of two versions of it. Sans-IO.

Hostname, origin, container and address identify an entry, and are compared exactly. Only its origin changes an entry,
and then only version and tombstone. The higher (version, tombstone) wins, so all peers converge whatever the order of
messages. An address is an integer of 32 or 128 bits; a table holds one family. Source: docs/protocol/dns.md, "Merge".
"""

import hashlib
from collections.abc import Iterable
from typing import NamedTuple

from mesh.base.names import PeerName

TOMBSTONE_LIFE_S = 1800
MAX_SKEW_S = 900
_MAX_TEXT = 255
VALID_TEXT = f"a name or container has at most {_MAX_TEXT} printable characters in UTF-8"


class Identity(NamedTuple):
    hostname: str
    origin: PeerName
    container: str
    address: int


class NameEntry(NamedTuple):
    """A name as registered by its origin: fully qualified, with the final dot, in the original spelling."""

    hostname: str
    origin: PeerName
    container: str
    address: int
    version: int = 0
    tombstone: int = 0  # the Unix time of its removal in seconds, or 0 while it is live

    @property
    def identity(self) -> Identity:
        return Identity(*self[:4])

    @property
    def live(self) -> bool:
        return not self.tombstone

    @property
    def fingerprint(self) -> int:
        """A 64-bit hash of the entry's identity and version."""
        text = f"{self.hostname} {self.origin} {self.container} {self.address} {self.version}"
        return int.from_bytes(hashlib.blake2b(text.encode("utf-8", "surrogatepass"), digest_size=8).digest(), "big")

    def supersedes(self, other: NameEntry) -> bool:
        return self[4:] > other[4:]

    def as_tombstone(self, now: int) -> NameEntry:
        return self._replace(version=self.version + 1, tombstone=now)


def table_order(entry: NameEntry) -> tuple[str, int, str, int, str]:
    """The sort key for status. Reverse lookups return the first name of an address in this order."""
    return entry.hostname.lower(), entry.origin, entry.container, entry.address, entry.hostname


def merge_entries(entries: Iterable[NameEntry]) -> list[NameEntry]:
    """The winning version of each entry, in wire order. A duplicate in a message would crash a Weave Net router."""
    best: dict[Identity, NameEntry] = {}
    for entry in entries:
        known = best.setdefault(entry.identity, entry)
        if entry.supersedes(known):
            best[entry.identity] = entry
    return sorted(best.values())


def qualify_name(name: str) -> str:
    """The name with a final dot."""
    return name if name.endswith(".") else name + "."


def is_valid_text(text: str) -> bool:
    """Whether peers accept a hostname or container ID. Invalid UTF-8 becomes surrogates, which are not printable."""
    return len(text) <= _MAX_TEXT and text.isprintable()


def is_below(name: str, domain: str) -> bool:
    """Whether a qualified name is the domain, or below it."""
    name, domain = name.lower(), domain.lower()
    return name == domain or name.endswith("." + domain)
