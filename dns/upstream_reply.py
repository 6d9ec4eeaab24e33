"""Parses replies of upstream servers, so that they can be kept, aged and cut to size.

A reply is kept without question and OPT record, which concern only two neighbours. Compressed names point backwards
only, so a reply can be cut between two records. Source: RFC 1035 §4.1, RFC 2308 §5, RFC 6891 §6.
"""

import struct
from dataclasses import dataclass

from dns.message import (
    AUTHENTIC,
    CHECKING_DISABLED,
    HEADER,
    NXDOMAIN,
    OPCODE,
    OPT,
    RCODE,
    RECORD,
    RECURSION_AVAILABLE,
    RECURSION_DESIRED,
    RESPONSE,
    SOA,
    TRUNCATED,
    MessageError,
    Query,
    opt_record,
    skip_name,
)

_FLAGS_AND_COUNTS = struct.Struct(">HHHHH")
_TTL = struct.Struct(">I")
_OF_CLIENT = RECURSION_DESIRED | CHECKING_DISABLED
# Longest time that replies are kept, in seconds, whatever their time to live.
_MAX_TTL_S, _MAX_NEGATIVE_TTL_S = 300, 30
# RFC 9520 §3.2.
_FAILURE_TTL_S = 1


@dataclass(slots=True)
class Reply:
    """One reply. `body`: its records without OPT; `ttls`: positions of times to live; `ends`: ends of its answers.

    `needed`: where additional records begin. `ttl`: seconds to keep it, 0 for not at all. `rcode` has all 12 bits.
    `edns`: whether it had an OPT record.
    """

    flags: int
    rcode: int
    counts: tuple[int, int, int]
    body: bytes
    ttls: list[int]
    ends: list[int]
    needed: int
    ttl: int
    edns: bool = False

    def for_client(self, query: Query, tcp: bool, age: int = 0) -> bytes:
        """The reply for one client: its id and spelling, at most the size that it accepts, `age` seconds old."""
        opt = b"" if query.edns is None else opt_record(query.edns.dnssec_ok, self.rcode)
        flags = self.flags & ~_OF_CLIENT | query.flags & _OF_CLIENT
        if flags & AUTHENTIC and not (query.flags & AUTHENTIC or (query.edns is not None and query.edns.dnssec_ok)):
            # RFC 6840 §5.8.
            flags &= ~AUTHENTIC
        body = self._aged(age) if age else self.body
        answers, authority, additional = self.counts
        room = query.limit(tcp) - HEADER.size - len(query.question) - len(opt)
        if self.needed <= room < len(body):
            # Additional records are optional (RFC 2181 §9).
            body, additional = body[: self.needed], 0
        elif len(body) > room:
            answers = sum(end <= room for end in self.ends)
            body = body[: self.ends[answers - 1]] if answers else b""
            authority = additional = 0
            flags |= TRUNCATED
        header = _FLAGS_AND_COUNTS.pack(flags, 1, answers, authority, additional + bool(opt))
        return b"".join((query.ident, header, query.question, body, opt))

    def _aged(self, age: int) -> bytes:
        body = bytearray(self.body)
        for position in self.ttls:
            (ttl,) = _TTL.unpack_from(body, position)
            _TTL.pack_into(body, position, max(0, ttl - age))
        return bytes(body)


def failure_reply(rcode: int) -> Reply:
    """The reply to a query that no server resolved."""
    return Reply(RESPONSE | RECURSION_AVAILABLE | rcode, rcode, (0, 0, 0), b"", [], [], 0, _FAILURE_TTL_S)


def parse_reply(message: bytes, start: int) -> Reply:
    """Parse a reply whose records begin at `start`, behind its single question. Raises MessageError."""
    _, flags, _, answers, authority, additional = HEADER.unpack_from(message)
    ttls: list[int] = []
    ends: list[int] = []
    lowest = _MAX_TTL_S
    negative: int | None = None
    rcode = flags & RCODE
    stop = position = start
    needed, essential = 0, answers + authority
    edns = False
    try:
        for number in range(essential + additional):
            position = skip_name(message, position)
            rtype, _, ttl, length = RECORD.unpack_from(message, position)
            if rtype == OPT:
                if number < essential:
                    raise MessageError("OPT record outside the additional section")
                edns = True
                rcode |= ttl >> 24 << 4
                position += RECORD.size + length
                additional -= 1
                if number < essential + additional:
                    # Later records cannot move up, since names may point into them. The section is optional.
                    stop, additional = start + needed, 0
                    del ttls[essential:]
                break
            ttls.append(position + 4 - start)
            stop = position = position + RECORD.size + length
            if number < essential:
                needed = position - start
                if number < answers:
                    ends.append(needed)
                elif rtype == SOA:
                    negative = _TTL.unpack_from(message, position - 4)[0]
            if ttl < lowest:
                lowest = ttl
    except (struct.error, IndexError):
        raise MessageError("record goes beyond the reply") from None
    if position > len(message):
        raise MessageError("record goes beyond the reply")
    if not answers or rcode == NXDOMAIN or negative is not None:
        lowest = 0 if negative is None else min(lowest, negative, _MAX_NEGATIVE_TTL_S)
    if flags & TRUNCATED:
        lowest = 0
    kept = RESPONSE | flags & ~OPCODE | RECURSION_AVAILABLE
    return Reply(kept, rcode, (answers, authority, additional), message[start:stop], ttls, ends, needed, lowest, edns)
