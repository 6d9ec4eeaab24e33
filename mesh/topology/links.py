"""The links that one peer lists in topology gossip, kept in their wire encoding.

A mesh has up to N² links, and routes need only their names. An address is decoded when it is asked for.
Source: docs/protocol/topology.md, "Encoding".
"""

import re
from collections.abc import ItemsView, Iterable, Iterator, Mapping, ValuesView
from functools import lru_cache
from itertools import accumulate, compress, pairwise
from typing import NamedTuple

from mesh import gob
from mesh.base.config import LIMITS
from mesh.base.names import PeerName, peer_name_from_bytes

# Name, length of the address, address, flags.
_LINK = re.compile(
    rb"(\x01\x06(.{6})\x01(.)([0-9A-Za-z.:\[\]%_-]{1,127})(\x01\x01\x01\x01|\x01\x01|\x02\x01|)\x00)", re.DOTALL
)
# Outbound and established are each a field delta and 1, and absent when false.
FLAGS = {b"\1\1\1\1": (True, True), b"\1\1": (True, False), b"\2\1": (False, True), b"": (False, False)}
_PENDING = frozenset(raw for raw, (_, established) in FLAGS.items() if not established)
# All links to a peer share one object for its name.
_intern_name = lru_cache(maxsize=LIMITS.peers)(peer_name_from_bytes)


class ListedLink(NamedTuple):
    """One connection, as a peer lists it."""

    remote: PeerName
    address: str  # `ip:port` of the remote end
    outbound: bool
    established: bool


class PackedLinks(Mapping[PeerName, ListedLink]):
    """Links by their remote ends, made by `pack_links`. `pending`: the ends of those that are not established.

    `raw` is the encoded list, which begins with its count. `sizes` has the length of each link in it.
    """

    __slots__ = ("_names", "_sizes", "pending", "raw")

    def __init__(self, raw: bytes, names: tuple[PeerName, ...], sizes: bytes, pending: tuple[PeerName, ...]) -> None:
        self.raw = raw
        self._names = names
        self._sizes = sizes
        self.pending = pending

    def __len__(self) -> int:
        return len(self._names)

    def __iter__(self) -> Iterator[PeerName]:
        return iter(self._names)

    def __contains__(self, name: object) -> bool:
        return name in self._names

    def __getitem__(self, name: PeerName) -> ListedLink:
        """Find a link by a linear search. For many links, use `links_to` or `items`."""
        try:
            index = self._names.index(name)
        except ValueError:
            raise KeyError(name) from None
        start = len(self.raw) - sum(self._sizes[index:])
        return _decode_link(self.raw[start : start + self._sizes[index]])

    def select_links(self, names: set[PeerName]) -> list[ListedLink]:
        spans = pairwise(accumulate(self._sizes, initial=self._start))
        return [
            _decode_link(self.raw[start:end]) for start, end in compress(spans, map(names.__contains__, self._names))
        ]

    def apply_changes(self, changed: PackedLinks, removed: Iterable[PeerName]) -> PackedLinks:
        """Return a copy in which the `changed` links replace or join ours. No other link is decoded."""
        names, sizes, body = self._names, self._sizes, self.raw[self._start :]
        touched = {*changed, *removed}
        for name in touched:
            if name in names:
                index = names.index(name)
                start = len(body) - sum(sizes[index:])
                body = body[:start] + body[start + sizes[index] :]
                names, sizes = names[:index] + names[index + 1 :], sizes[:index] + sizes[index + 1 :]
        names += changed._names
        raw = b"".join((gob.encode_uint(len(names)), body, changed.raw[changed._start :]))
        pending = (*(name for name in self.pending if name not in touched), *changed.pending)
        return PackedLinks(raw, names, sizes + changed._sizes, pending)

    @property
    def _start(self) -> int:
        return len(gob.encode_uint(len(self._names)))

    def items(self) -> ItemsView[PeerName, ListedLink]:
        return self._decode_all().items()

    def values(self) -> ValuesView[ListedLink]:
        return self._decode_all().values()

    def _decode_all(self) -> dict[PeerName, ListedLink]:
        rows = zip(self._names, _LINK.findall(self.raw, self._start), strict=True)
        return {name: ListedLink(name, row[3].decode(), *FLAGS[row[4]]) for name, row in rows}


# All links that were dialled to one peer are equal.
@lru_cache(maxsize=1024)
def _decode_link(raw: bytes) -> ListedLink:
    match = _LINK.match(raw)
    assert match is not None, "pack_links has matched these bytes"
    return ListedLink(_intern_name(match[2]), match[4].decode(), *FLAGS[match[5]])


def pack_links(raw: bytes, count: int) -> PackedLinks | None:
    """An encoded list of `count` links; None unless these are the bytes that our own encoder would make."""
    head = gob.encode_uint(count)
    rows = _LINK.findall(raw, len(head))
    if len(rows) != count or not raw.startswith(head):
        return None
    links, raw_names, lengths, addresses, flags = zip(*rows, strict=True) if rows else ((),) * 5
    sizes = bytes(map(len, links))
    names = tuple(map(_intern_name, raw_names))
    if (
        len(head) + sum(sizes) != len(raw)
        or b"".join(lengths) != bytes(map(len, addresses))
        or len(set(names)) != count
    ):
        return None
    pending: tuple[PeerName, ...] = ()
    if not _PENDING.isdisjoint(flags):
        pending = tuple(name for name, flag in zip(names, flags, strict=True) if flag in _PENDING)
    return PackedLinks(raw, names, sizes, pending)


def pending_ends(links: Mapping[PeerName, ListedLink]) -> tuple[PeerName, ...]:
    """The remote ends of the links that are not established."""
    if isinstance(links, PackedLinks):
        return links.pending
    return tuple(name for name, link in links.items() if not link.established)


def links_to(links: Mapping[PeerName, ListedLink], names: set[PeerName]) -> list[ListedLink]:
    """The links that lead to one of these peers."""
    if names.isdisjoint(links):
        return []
    if isinstance(links, PackedLinks):
        return links.select_links(names)
    return [link for name, link in links.items() if name in names]
