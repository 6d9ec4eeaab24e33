"""Parses queries and builds responses in wire format. Sans-IO.

Compression pointers are skipped and never followed, so the cost of a message is linear in its size. Names are compared
in lower-cased wire format, where label lengths are below 64 and thus no letters. Source: RFC 1035 §4, 6891, 9619.
"""

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

HEADER = struct.Struct(">HHHHHH")
NOERROR, FORMERR, SERVFAIL, NXDOMAIN, NOTIMP, REFUSED = range(6)
BADVERS = 16
A, NS, SOA, PTR, TXT, AAAA, SRV, OPT, DS, DNSKEY, IXFR, AXFR, ANY = 1, 2, 6, 12, 16, 28, 33, 41, 43, 48, 251, 252, 255
IN = 1
# The flags in the third and fourth byte of the header.
RESPONSE, AUTHORITATIVE, TRUNCATED, RECURSION_DESIRED, RECURSION_AVAILABLE = 0x8000, 0x0400, 0x0200, 0x0100, 0x0080
AUTHENTIC_DATA, CHECKING_DISABLED, OPCODE, RCODE = 0x0020, 0x0010, 0x7800, 0x000F
# The UDP payload size that every client accepts, and the one that we advertise with EDNS.
MIN_PAYLOAD_BYTES, EDNS_PAYLOAD_BYTES = 512, 1232
MAX_NAME_BYTES = 255
# This limit holds over TCP, too. A query with the longest name, a cookie and padding needs less than half of it.
MAX_QUERY_BYTES = 1232
_OPT_FIXED = struct.Struct(">BHHBBHH")
_DNSSEC_OK = 0x8000
# The TYPE, CLASS, TTL and RDLENGTH of a resource record.
RECORD = struct.Struct(">HHIH")


class MessageError(Exception):
    """A DNS message is malformed."""


class Edns(NamedTuple):
    """The OPT record of a query: UDP payload size in bytes, version, DO bit, and whether it is well-formed."""

    size: int
    version: int
    dnssec_ok: bool
    valid: bool = True


@dataclass(slots=True, eq=False, repr=False)
class Query:
    """A parsed query."""

    query_id: bytes
    flags: int
    question: bytes  # the question section as received; this and `name` are empty unless QDCOUNT is 1
    name: bytes  # the lower-cased QNAME in wire format
    rtype: int
    edns: Edns | None

    def find_error(self) -> int:
        """The RCODE if the query cannot be served whatever its name, else NOERROR."""
        edns = self.edns
        if edns is not None and (edns.version or not edns.valid):
            return BADVERS if edns.version else FORMERR
        if self.flags & OPCODE:
            return NOTIMP
        if not self.question or self.rtype == OPT:
            return FORMERR
        return REFUSED if self.rtype in (IXFR, AXFR) else NOERROR

    def size_limit(self, tcp: bool) -> int:
        """The size limit of the response in bytes."""
        if tcp:
            return 65535
        # Our limit holds whatever the client advertises. Larger responses are fragmented, which often fails, and would
        # serve amplification attacks with spoofed sources.
        return (
            MIN_PAYLOAD_BYTES if self.edns is None else min(max(MIN_PAYLOAD_BYTES, self.edns.size), EDNS_PAYLOAD_BYTES)
        )

    def measure_room(self, tcp: bool) -> int:
        """The bytes that the response has for records besides OPT."""
        return self.size_limit(tcp) - HEADER.size - len(self.question) - (0 if self.edns is None else _OPT_FIXED.size)


def parse_query(datagram: bytes) -> Query | None:
    """Parse a query; None if it is a response or has no whole header. Raises MessageError if it is malformed."""
    size = len(datagram)
    if size < 12 or datagram[2] & 0x80:
        return None
    if size > MAX_QUERY_BYTES:
        raise MessageError(f"query of more than {MAX_QUERY_BYTES} bytes")
    _, flags, questions, answers, authority, additional = HEADER.unpack_from(datagram)
    question = name = b""
    rtype, position = 0, 12
    try:
        if questions == 1:
            position = find_name_end(datagram, position) + 4
            question = datagram[12:position]
            name, rtype = question[:-4].lower(), question[-4] << 8 | question[-3]
        else:
            for _ in range(questions):
                position = skip_name(datagram, position) + 4
        edns = None
        if answers or authority or additional:
            position, edns = _find_opt(datagram, position, answers + authority, additional)
    except IndexError, struct.error:
        raise MessageError("record goes beyond the query") from None
    if position > size:
        raise MessageError("record goes beyond the query")
    return Query(datagram[:2], flags, question, name, rtype, edns)


def find_name_end(message: bytes, start: int) -> int:
    """The position after an uncompressed name. Raises MessageError."""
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
    """The position after a name, which may end in a compression pointer. Raises IndexError and MessageError."""
    while length := message[position]:
        if length >= 0xC0:
            return position + 2
        if length > 63:
            raise MessageError("extended label")
        position += length + 1
    return position + 1


def _find_opt(message: bytes, position: int, before: int, additional: int) -> tuple[int, Edns | None]:
    """Skip the records of a query; returns their end and its OPT record. `before`: the count in earlier sections."""
    edns = None
    for index in range(before + additional):
        owned_by_root = not message[position]
        position = skip_name(message, position)
        rtype, size, ttl, length = RECORD.unpack_from(message, position)
        position += RECORD.size + length
        if rtype == OPT:
            valid = edns is None and owned_by_root and index >= before
            valid = valid and _has_valid_options(message[position - length : position])
            edns = Edns(size, ttl >> 16 & 255, bool(ttl & _DNSSEC_OK), valid)
    return position, edns


def _has_valid_options(options: bytes) -> bool:
    """Whether EDNS options fill their record exactly. None is implemented, so all are ignored (RFC 6891 §6.1.2)."""
    position = 0
    while position + 4 <= len(options):
        position += 4 + (options[position + 2] << 8 | options[position + 3])
    return position == len(options)


def encode_labels(labels: Sequence[bytes]) -> bytes:
    """Encode labels as a name in wire format. Raises ValueError if a label is empty, or it or the name is too long."""
    if any(not 0 < len(label) < 64 for label in labels):
        raise ValueError("label of no or more than 63 bytes")
    wire = b"".join(bytes((len(label),)) + label for label in labels) + b"\0"
    if len(wire) > MAX_NAME_BYTES:
        raise ValueError("name of more than 255 bytes")
    return wire


def encode_name(name: str) -> bytes | None:
    """The wire format of a fully qualified name; None if it has none, for example because of an empty label."""
    if name == ".":
        return b"\0"
    try:
        return encode_labels(name.removesuffix(".").encode("utf-8", "surrogateescape").split(b"."))
    except ValueError:
        return None


def split_labels(wire: bytes) -> list[bytes]:
    """The labels of an uncompressed name in wire format."""
    labels = []
    position = 0
    while length := wire[position]:
        labels.append(wire[position + 1 : position + 1 + length])
        position += length + 1
    return labels


def decode_name(wire: bytes) -> str | None:
    """The fully qualified text of an uncompressed name in wire format; None if a label contains a dot."""
    labels = split_labels(wire)
    text = b".".join(labels) + b"."
    if text.count(b".") != max(1, len(labels)):
        return None
    return text.decode("utf-8", "surrogateescape")


def encode_record(owner: bytes, rtype: int, ttl: int, rdata: bytes) -> bytes:
    """Encode one resource record of class IN."""
    return owner + RECORD.pack(rtype, IN, ttl, len(rdata)) + rdata


def encode_soa(server: bytes, zone: bytes, negative_ttl: int) -> bytes:
    """The RDATA of a zone's SOA record. No secondary server uses its SERIAL, REFRESH, RETRY and EXPIRE."""
    return server + b"\x0ahostmaster" + zone + struct.pack(">IIIII", 1, 3600, 600, 86400, negative_ttl)


def response_flags(flags: int, rcode: int, authoritative: bool) -> int:
    # RD and CD have a meaning only in queries, not in other operations.
    copied = flags & OPCODE or flags & (RECURSION_DESIRED | CHECKING_DISABLED)
    return RESPONSE | copied | RECURSION_AVAILABLE | (AUTHORITATIVE if authoritative else 0) | rcode & RCODE


def encode_opt(dnssec_ok: bool, rcode: int = 0) -> bytes:
    """Encode our OPT record, with the upper bits of an extended `rcode`."""
    return _OPT_FIXED.pack(0, OPT, EDNS_PAYLOAD_BYTES, rcode >> 4, 0, _DNSSEC_OK if dnssec_ok else 0, 0)


def build_response(
    query: Query,
    tcp: bool,
    *,
    rcode: int = NOERROR,
    authoritative: bool = False,
    answers: Sequence[bytes] = (),
    authority: Sequence[bytes] = (),
) -> bytes:
    """Encode a response with as many records as the client accepts, and the TC flag if some are missing (RFC 6891)."""
    opt = b"" if query.edns is None else encode_opt(query.edns.dnssec_ok, rcode)
    flags = response_flags(query.flags, rcode, authoritative)
    room = query.measure_room(tcp)
    fitting: list[bytes] = []
    for answer in answers:
        room -= len(answer)
        if room < 0:
            flags |= TRUNCATED
            break
        fitting.append(answer)
    if sum(map(len, authority)) > room:
        # The authority section is optional here: it only enables negative caching.
        authority = ()
    counts = (1 if query.question else 0, len(fitting), len(authority), 1 if opt else 0)
    header = query.query_id + flags.to_bytes(2, "big") + struct.pack(">HHHH", *counts)
    return b"".join((header, query.question, *fitting, *authority, opt))


def error_response(datagram: bytes) -> bytes:
    """The response to a message of which only the header is usable. Other opcodes may have other formats."""
    flags = int.from_bytes(datagram[2:4], "big")
    rcode = NOTIMP if flags & OPCODE else FORMERR
    return datagram[:2] + response_flags(flags, rcode, False).to_bytes(2, "big") + bytes(8)
