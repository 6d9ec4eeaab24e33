"""The encoding of topology gossip: one gob stream of (peer summary, connection list) pairs.

Most entries of a large topology have not changed. So the stream is split into undecoded pairs, and a known summary
identifies its entry by its bytes. This fast path needs type definitions in the standard layout, which all known routers
send; other streams go to the general decoder. Source: docs/protocol/topology.md, "Encoding".
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import NamedTuple

from mesh import gob
from mesh.base.names import NAME_SIZE, PeerName, peer_name_from_bytes, peer_name_to_bytes
from mesh.base.text import MAX_TEXT_CHARACTERS, sanitise_text
from mesh.gob import GobError
from mesh.topology.links import FLAGS, ListedLink, pack_links


class _Summary(NamedTuple):
    name: bytes = b""
    nickname: str = ""
    uid: int = 0
    version: int = 0
    short_id: int = 0
    has_short_id: bool = False


class _LinkSummary(NamedTuple):
    name: bytes = b""
    address: str = ""
    outbound: bool = False
    established: bool = False


_SUMMARY = gob.struct_of(
    "peerSummary", _Summary,
    NameByte=gob.BYTES, NickName=gob.STRING, UID=gob.UINT, Version=gob.UINT, ShortID=gob.UINT16, HasShortID=gob.BOOL,
)  # fmt: skip
_LINKS = gob.ListOf(
    gob.struct_of(
        "connectionSummary", _LinkSummary,
        NameByte=gob.BYTES, RemoteTCPAddr=gob.STRING, Outbound=gob.BOOL, Established=gob.BOOL,
    )
)  # fmt: skip


class EncodedEntry(NamedTuple):
    """The bytes of one described peer: summary struct, and list of links (count first)."""

    summary: bytes
    links: bytes


@dataclass(slots=True)
class DecodedEntry:
    """A peer as gossip describes it."""

    name: PeerName
    nickname: str
    uid: int
    version: int
    short_id: int
    has_short_id: bool
    links: Mapping[PeerName, ListedLink] = field(default_factory=dict)
    # The bytes that it was read from, if our own encoding is the same.
    pair: EncodedEntry | None = field(default=None, compare=False, repr=False)


class _SplitStream(NamedTuple):
    """A stream split into messages."""

    definitions: bytes
    first: int  # the number of bytes of definitions that precede the first value
    values: list[tuple[int, int]]
    in_order: bool


def _own_prefixes() -> tuple[bytes, bytes, bytes]:
    """Our own type definitions, and the bytes before a summary and before a list in our encoding."""
    stream = gob.Encoder().add(_SUMMARY, _Summary(b"\0" * NAME_SIZE)).add(_LINKS, []).done()
    messages = _split_messages(stream)
    summary_id, links_id = (_type_id_at(stream, span) for span in messages.values)
    return messages.definitions, gob.encode_int(summary_id), gob.encode_int(links_id) + b"\0"


def _type_id_at(stream: bytes, span: tuple[int, int]) -> int:
    return gob.Cursor(stream[span[0] : span[1]]).signed()


def _split_messages(stream: bytes, position: int = 0) -> _SplitStream:
    """Find the messages by their lengths; values are returned as positions. Raises GobError."""
    definitions: list[bytes] = []
    values: list[tuple[int, int]] = []
    first, in_order = 0, True
    end = len(stream)
    while position < end:
        start = position
        size = stream[position]
        position += 1
        if size >= 128:
            width = 256 - size
            size = int.from_bytes(stream[position : position + width], "big")
            position += width
            if width > 8 or position > end:
                raise GobError("gob: invalid message length")
        if not size:
            break
        stop = position + size
        if stop > end:
            raise GobError("gob: length exceeds the data")
        # The type id is a signed integer: negative for a definition, so its last encoded bit is set.
        lead = stream[position]
        last = lead if lead < 128 else stream[min(position + 256 - lead, stop - 1)]
        if last & 1:
            definitions.append(stream[start:stop])
            first += 0 if values else stop - start
            in_order = in_order and len(values) < 2
        else:
            values.append((position, stop))
        position = stop
    return _SplitStream(b"".join(definitions), first, values, in_order)


# The cache for other encoders' type definitions: how many, and the longest in bytes (the standard ones have 220).
_MAX_CACHED_PREFIXES = 256
_MAX_DEFINITIONS_BYTES = 2048
_prefix_cache: dict[tuple[bytes, int, int, int], tuple[bytes, bytes] | None] = {}


def _find_prefixes(stream: bytes, messages: _SplitStream) -> tuple[bytes, bytes] | None:
    """The bytes before summaries and lists under these definitions; None unless they have the standard layout."""
    if len(messages.values) < 2 or not messages.in_order or len(messages.definitions) > _MAX_DEFINITIONS_BYTES:
        return None
    summary_id, links_id = _type_id_at(stream, messages.values[0]), _type_id_at(stream, messages.values[1])
    key = messages.definitions, messages.first, summary_id, links_id
    if key not in _prefix_cache:
        prefixes = (gob.encode_int(summary_id), gob.encode_int(links_id) + b"\0") if _is_standard_layout(*key) else None
        if len(_prefix_cache) >= _MAX_CACHED_PREFIXES:
            del _prefix_cache[next(iter(_prefix_cache))]
        _prefix_cache[key] = prefixes
    return _prefix_cache[key]


def _is_standard_layout(definitions: bytes, first: int, summary_id: int, links_id: int) -> bool:
    """Whether the two ids stand for the two types, with the fields in our order."""
    summary_probe = gob.encode_bytes(gob.encode_int(summary_id) + b"\0")
    links_probe = gob.encode_bytes(gob.encode_int(links_id) + b"\0\0")
    decoder = gob.Decoder(definitions[:first] + summary_probe + definitions[first:] + links_probe)
    summary, _ = decoder.next_any()
    links, _ = decoder.next_any()
    if not isinstance(links, gob.ListOf) or links.length is not None:
        return False
    return _basic_fields(summary) == _basic_fields(_SUMMARY) and _basic_fields(links.element) == _basic_fields(
        _LINKS.element
    )


def _basic_fields(kind: gob.Kind) -> list[tuple[str, int]] | None:
    if not isinstance(kind, gob.Struct) or not all(isinstance(declared.kind, gob.Basic) for declared in kind.fields):
        return None
    return [(declared.name, declared.kind.wire) for declared in kind.fields if isinstance(declared.kind, gob.Basic)]


class SplitUpdate(NamedTuple):
    """An undecoded update: the pairs to decode, and the names in the summaries that were known."""

    unknown: list[EncodedEntry]
    known: list[PeerName]


_NO_SUMMARIES: Mapping[bytes, PeerName] = {}


def split_entries(stream: bytes, known: Mapping[bytes, PeerName] = _NO_SUMMARIES) -> SplitUpdate | None:
    """Split a stream of the standard layout into pairs; None if the general decoder is needed. Raises GobError.

    `known` holds summaries, in our encoding, that need not be decoded again; their links are skipped.
    """
    # weave_py routers send the same definitions as we do, usually with a single entry.
    messages = _split_messages(stream, len(DESCRIPTORS)) if stream.startswith(DESCRIPTORS) else None
    if messages is None or messages.definitions:
        messages = _split_messages(stream)
        prefixes = _find_prefixes(stream, messages)
    else:
        prefixes = _SUMMARY_PREFIX, _LINKS_PREFIX
    if prefixes is None:
        return None
    summary_prefix, links_prefix = prefixes
    summary_size, links_size = len(summary_prefix), len(links_prefix)
    update = SplitUpdate([], [])
    spans = iter(messages.values)
    for start, stop in spans:
        if not stream.startswith(summary_prefix, start, stop):
            return None
        summary = stream[start + summary_size : stop]
        start, stop = next(spans, (-1, -1))
        if start < 0:
            # A summary without links changes nothing, but must be valid.
            decode_entry(EncodedEntry(summary, b"\0"))
        elif not stream.startswith(links_prefix, start, stop):
            return None
        elif summary in known:
            update.known.append(known[summary])
        else:
            update.unknown.append(EncodedEntry(summary, stream[start + links_size : stop]))
    return update


def _decode_name(raw: bytes) -> PeerName:
    """The low 48 bits of the name, which are all that is displayed."""
    return peer_name_from_bytes(raw[-NAME_SIZE:])


def decode_stream(stream: bytes) -> list[DecodedEntry]:
    """Decode any valid stream with the general decoder. Raises GobError."""
    decoder = gob.Decoder(stream)
    peers = []
    while not decoder.at_end():
        summary: _Summary = decoder.next(_SUMMARY)
        if decoder.at_end():
            break
        links: list[_LinkSummary] = decoder.next(_LINKS)
        name, nickname = _decode_name(summary.name), sanitise_text(summary.nickname)
        described = DecodedEntry(name, nickname, summary.uid, summary.version, summary.short_id, summary.has_short_id)
        listed = (
            ListedLink(_decode_name(link.name), sanitise_text(link.address), link.outbound, link.established)
            for link in links
        )
        described.links = {link.remote: link for link in listed}
        peers.append(described)
    return peers


def decode_entry(pair: EncodedEntry) -> DecodedEntry:
    """Decode one peer of a stream in the standard layout. Raises GobError."""
    cursor = gob.Cursor(pair.summary)
    described = DecodedEntry(PeerName(0), "", 0, 0, 0, False)
    number = -1
    while delta := cursor.uint():
        number += delta
        if number == 0:
            described.name = _decode_name(cursor.read_bytes())
        elif number == 1:
            described.nickname = cursor.read_bytes().decode("utf-8", "surrogateescape")
        elif number == 2:
            described.uid = cursor.uint()
        elif number == 3:
            described.version = cursor.uint()
        elif number == 4:
            described.short_id = cursor.uint()
            if described.short_id > 0xFFFF:
                raise GobError('value for "ShortID" out of range')
        elif number == 5:
            described.has_short_id = cursor.uint() != 0
        else:
            raise GobError("gob: field number out of range")
    packed = pack_links(pair.links, count_links(pair))
    canonical = packed is not None
    described.links = _decode_links_slowly(pair.links) if packed is None else packed
    if canonical and len(described.nickname) <= MAX_TEXT_CHARACTERS and pair.summary == encode_summary(described):
        described.pair = pair
    # The entry is relayed as received; only the displayed text is sanitised.
    described.nickname = sanitise_text(described.nickname)
    return described


def count_links(pair: EncodedEntry) -> int:
    """The number of links of an undecoded peer. Raises GobError."""
    return gob.Cursor(pair.links).count()


def _decode_links_slowly(raw: bytes) -> dict[PeerName, ListedLink]:
    """Links with any address, and with fields in any valid encoding."""
    links: dict[PeerName, ListedLink] = {}
    cursor = gob.Cursor(raw)
    for _ in range(cursor.count()):
        name, address, outbound, established = b"", "", False, False
        number = -1
        while delta := cursor.uint():
            number += delta
            if number == 0:
                name = cursor.read_bytes()
            elif number == 1:
                address = sanitise_text(cursor.read_bytes().decode("utf-8", "surrogateescape"))
            elif number == 2:
                outbound = cursor.uint() != 0
            elif number == 3:
                established = cursor.uint() != 0
            else:
                raise GobError("gob: field number out of range")
        remote = _decode_name(name)
        links[remote] = ListedLink(remote, address, outbound, established)
    return links


_FLAG_BYTES = {flags: raw for raw, flags in FLAGS.items()}


def encode_summary(peer: DecodedEntry) -> bytes:
    """Encode a peer without its links."""
    summary = b"\1\6" + peer_name_to_bytes(peer.name)
    last = 0
    for number, raw in (
        (1, gob.encode_string(peer.nickname) if peer.nickname else b""),
        (2, gob.encode_uint(peer.uid) if peer.uid else b""),
        (3, gob.encode_uint(peer.version) if peer.version else b""),
        (4, gob.encode_uint(peer.short_id) if peer.short_id else b""),
        (5, b"\1" if peer.has_short_id else b""),
    ):
        if raw:
            summary += bytes((number - last,)) + raw
            last = number
    return summary + b"\0"


def encode_entry(peer: DecodedEntry) -> EncodedEntry:
    links = gob.encode_uint(len(peer.links)) + b"".join(map(_encode_link, peer.links.values()))
    return EncodedEntry(encode_summary(peer), links)


# A router encodes its own links again after each change.
@lru_cache(maxsize=2048)
def _encode_link(link: ListedLink) -> bytes:
    name = b"\1\6" + peer_name_to_bytes(link.remote)
    if link.address:
        flags = _FLAG_BYTES[link.outbound, link.established]
        return name + b"\1" + gob.encode_string(link.address) + flags + b"\0"
    flags = (b"\2\1" if link.outbound else b"") + ((b"\1\1" if link.outbound else b"\3\1") if link.established else b"")
    return name + flags + b"\0"


DESCRIPTORS, _SUMMARY_PREFIX, _LINKS_PREFIX = _own_prefixes()


def encode_messages(pair: EncodedEntry) -> bytes:
    """A pair as the two gob messages that follow our type definitions."""
    return gob.encode_bytes(_SUMMARY_PREFIX + pair.summary) + gob.encode_bytes(_LINKS_PREFIX + pair.links)


def encode_stream(messages: Iterable[bytes]) -> bytes:
    """A complete stream of encoded peers; empty if there are none."""
    body = b"".join(messages)
    return DESCRIPTORS + body if body else b""
