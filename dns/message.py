"""Parses queries and builds replies in the wire format.

Compression pointers are skipped and never followed, so the cost of a message is linear in its size. Names are compared
in lower-cased wire form, where lengths are below 64 and so are no letters. Source: RFC 1035 §4, RFC 6891, RFC 9619.
"""

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

HEADER = struct.Struct(">HHHHHH")
NOERROR, FORMERR, SERVFAIL, NXDOMAIN, NOTIMP, REFUSED = range(6)
BADVERS = 16
A, NS, SOA, PTR, TXT, AAAA, OPT, DS, IXFR, AXFR, ANY = 1, 2, 6, 12, 16, 28, 41, 43, 251, 252, 255
IN = 1
# Flags in the second and third byte of the header.
RESPONSE, AUTHORITATIVE, TRUNCATED, RECURSION_DESIRED, RECURSION_AVAILABLE = 0x8000, 0x0400, 0x0200, 0x0100, 0x0080
AUTHENTIC, CHECKING_DISABLED, OPCODE, RCODE = 0x0020, 0x0010, 0x7800, 0x000F
MIN_SIZE = 512
OUR_SIZE = 1232
MAX_NAME_BYTES = 255
# Over TCP, too. A query with the longest name, a cookie and padding has less than half of this.
MAX_QUERY_BYTES = 1232
_OPT_FIXED = struct.Struct(">BHHBBHH")
_DNSSEC_OK = 0x8000
# Type, class, time to live and length of a resource record.
RECORD = struct.Struct(">HHIH")


class MessageError(Exception):
    """Malformed DNS message."""


class Edns(NamedTuple):
    """The OPT record of a query: largest UDP answer (bytes), version, DO bit, and whether it is well-formed."""

    size: int
    version: int
    dnssec_ok: bool
    valid: bool = True


@dataclass(slots=True)
class Query:
    """A query with one question. `question`: name, type and class as asked; `name`: lower-cased wire form.

    With any other number of questions, both are empty.
    """

    ident: bytes
    flags: int
    question: bytes
    name: bytes
    rtype: int
    edns: Edns | None

    def find_error(self) -> int:
        """The response code if the query cannot be served whatever its name, else NOERROR."""
        edns = self.edns
        if edns is not None and (edns.version or not edns.valid):
            return BADVERS if edns.version else FORMERR
        if self.flags & OPCODE:
            return NOTIMP
        if not self.question or self.rtype == OPT:
            return FORMERR
        return REFUSED if self.rtype in (IXFR, AXFR) else NOERROR

    def limit(self, tcp: bool) -> int:
        """Largest answer in bytes."""
        if tcp:
            return 65535
        # Limit answers whatever the client permits: long ones are fragmented, which often fails, and would amplify
        # floods of queries with forged senders.
        return MIN_SIZE if self.edns is None else min(max(MIN_SIZE, self.edns.size), OUR_SIZE)


def parse_query(datagram: bytes) -> Query | None:
    """Parse a query; None if it is an answer or too short to be answered. Raises MessageError if it is malformed."""
    if len(datagram) < HEADER.size or datagram[2] & 0x80:
        return None
    if len(datagram) > MAX_QUERY_BYTES:
        raise MessageError(f"query of more than {MAX_QUERY_BYTES} bytes")
    _, flags, questions, answers, authority, additional = HEADER.unpack_from(datagram)
    question = name = b""
    rtype, position = 0, HEADER.size
    try:
        if questions == 1:
            position = name_end(datagram, position) + 4
            question = datagram[HEADER.size : position]
            name, rtype = question[:-4].lower(), question[-4] << 8 | question[-3]
        else:
            for _ in range(questions):
                position = skip_name(datagram, position) + 4
        edns = None
        if answers or authority or additional:
            position, edns = _find_opt(datagram, position, answers + authority, additional)
    except (IndexError, struct.error):
        raise MessageError("record goes beyond the query") from None
    if position > len(datagram):
        raise MessageError("record goes beyond the query")
    return Query(datagram[:2], flags, question, name, rtype, edns)


def name_end(message: bytes, start: int) -> int:
    """The position behind an uncompressed name. Raises MessageError."""
    position = start
    try:
        while length := message[position]:
            if length > 63:
                raise MessageError("compressed or extended label in a question")
            position += length + 1
    except IndexError:
        raise MessageError("name goes beyond the message") from None
    if position + 1 - start > MAX_NAME_BYTES:
        raise MessageError("name of more than 255 bytes")
    return position + 1


def skip_name(message: bytes, position: int) -> int:
    """The position behind a name, which may end in a pointer. Raises IndexError and MessageError."""
    while length := message[position]:
        if length >= 0xC0:
            return position + 2
        if length > 63:
            raise MessageError("extended label")
        position += length + 1
    return position + 1


def _find_opt(message: bytes, position: int, before: int, additional: int) -> tuple[int, Edns | None]:
    """Skip the records of a query; returns their end and its OPT record. `before`: the records of other sections."""
    edns = None
    for number in range(before + additional):
        owned_by_root = not message[position]
        position = skip_name(message, position)
        rtype, size, ttl, length = RECORD.unpack_from(message, position)
        position += RECORD.size + length
        if rtype == OPT:
            valid = edns is None and owned_by_root and number >= before
            valid = valid and _are_options(message[position - length : position])
            edns = Edns(size, ttl >> 16 & 255, bool(ttl & _DNSSEC_OK), valid)
    return position, edns


def _are_options(options: bytes) -> bool:
    """Whether EDNS options fill their record exactly. None is implemented, so all are ignored (RFC 6891 §6.1.2)."""
    position = 0
    while position + 4 <= len(options):
        position += 4 + (options[position + 2] << 8 | options[position + 3])
    return position == len(options)


def encode_labels(labels: Sequence[bytes]) -> bytes:
    """The wire form of labels. Raises ValueError if a label is empty or too long."""
    if any(not 0 < len(label) < 64 for label in labels):
        raise ValueError("label of no or more than 63 bytes")
    wire = b"".join(bytes((len(label),)) + label for label in labels) + b"\0"
    if len(wire) > MAX_NAME_BYTES:
        raise ValueError("name of more than 255 bytes")
    return wire


def wire_name(name: str) -> bytes | None:
    """The wire form of a name with its final dot; None if it has none (an empty label, or one of 64 bytes)."""
    if name == ".":
        return b"\0"
    try:
        return encode_labels(name.removesuffix(".").encode("utf-8", "surrogateescape").split(b"."))
    except ValueError:
        return None


def text_name(wire: bytes) -> str | None:
    """The text of an uncompressed wire name, with its final dot; None if a label contains a dot."""
    labels = []
    position = 0
    while length := wire[position]:
        labels.append(wire[position + 1 : position + 1 + length])
        position += length + 1
    text = b".".join(labels) + b"."
    if text.count(b".") != max(1, len(labels)):
        return None
    return text.decode("utf-8", "surrogateescape")


def record(owner: bytes, rtype: int, ttl: int, value: bytes) -> bytes:
    """One resource record of class IN."""
    return owner + RECORD.pack(rtype, IN, ttl, len(value)) + value


def reply_flags(flags: int, rcode: int, authoritative: bool) -> int:
    """The flags of an answer to a query with `flags`."""
    # RD and CD have a meaning only in queries, not in other operations.
    kept = flags & OPCODE or flags & (RECURSION_DESIRED | CHECKING_DISABLED)
    return RESPONSE | kept | RECURSION_AVAILABLE | (AUTHORITATIVE if authoritative else 0) | rcode & RCODE


def opt_record(dnssec_ok: bool, rcode: int = 0) -> bytes:
    """Our OPT record, with the upper bits of `rcode`."""
    return _OPT_FIXED.pack(0, OPT, OUR_SIZE, rcode >> 4, 0, _DNSSEC_OK if dnssec_ok else 0, 0)


def build_reply(
    query: Query,
    tcp: bool,
    *,
    rcode: int = NOERROR,
    authoritative: bool = False,
    answers: Sequence[bytes] = (),
    authority: Sequence[bytes] = (),
) -> bytes:
    """The answer to a query: as many records as the client accepts, with the TC flag if some are missing (RFC 6891)."""
    opt = b"" if query.edns is None else opt_record(query.edns.dnssec_ok, rcode)
    flags = reply_flags(query.flags, rcode, authoritative)
    room = query.limit(tcp) - HEADER.size - len(query.question) - len(opt)
    fitting: list[bytes] = []
    for answer in answers:
        room -= len(answer)
        if room < 0:
            flags |= TRUNCATED
            break
        fitting.append(answer)
    if sum(map(len, authority)) > room:
        # The authority section is optional here: it tells only how long to remember the answer.
        authority = ()
    counts = (1 if query.question else 0, len(fitting), len(authority), 1 if opt else 0)
    header = query.ident + flags.to_bytes(2, "big") + struct.pack(">HHHH", *counts)
    return b"".join((header, query.question, *fitting, *authority, opt))


def error_reply(datagram: bytes) -> bytes:
    """The answer to a message of which only the header is usable. Other operations may have other formats."""
    flags = int.from_bytes(datagram[2:4], "big")
    rcode = NOTIMP if flags & OPCODE else FORMERR
    return datagram[:2] + reply_flags(flags, rcode, False).to_bytes(2, "big") + bytes(8)
