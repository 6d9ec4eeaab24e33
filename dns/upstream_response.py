"""Parses the responses of upstream servers, so that they can be cached, aged and truncated. Sans-IO.

A response is cached without its question section and OPT record, which are hop-by-hop. Compression pointers only point
backwards, so a response can be cut between two records. Source: RFC 1035 §4.1, RFC 2308 §5, RFC 6891 §6.
"""

import struct
from dataclasses import dataclass

from dns import message
from dns.message import MessageError, Query

_HEADER = struct.Struct(">2sHHHHH")
_TTL = struct.Struct(">I")
_RECORD_BYTES = message.RECORD.size
_PASSED_FLAGS = 0xFFFF & ~(message.OPCODE | message.RECURSION_DESIRED | message.CHECKING_DISABLED)
_CLIENT_FLAGS = message.RECURSION_DESIRED | message.CHECKING_DISABLED
FAILURES = (message.FORMERR, message.SERVFAIL, message.NOTIMP, message.REFUSED)
# The longest time for which a response is cached, whatever its TTL. Failures are cached as well (RFC 9520 §3.2).
_MAX_TTL_S, _MAX_NEGATIVE_TTL_S, _FAILURE_TTL_S = 300, 30, 1


@dataclass(slots=True, eq=False, repr=False)
class UpstreamResponse:
    """An upstream response."""

    flags: int
    rcode: int  # has all 12 bits
    counts: tuple[int, int, int]
    body: bytes  # its records without OPT
    ttl_offsets: list[int]  # this and the next two are offsets in `body`
    answer_ends: list[int]
    additional_start: int
    ttl: int  # the seconds to cache it, or 0
    edns: bool = False  # it had an OPT record

    def encode_for(self, query: Query, tcp: bool, age: int = 0) -> bytes:
        """Encode the response for one client: with its ID and letter case, within its size limit, `age` seconds old."""
        opt = b"" if query.edns is None else message.encode_opt(query.edns.dnssec_ok, self.rcode)
        flags = self.flags | query.flags & _CLIENT_FLAGS
        if flags & message.AUTHENTIC_DATA and not (
            query.flags & message.AUTHENTIC_DATA or (query.edns is not None and query.edns.dnssec_ok)
        ):
            # Only a client that set AD or DO gets the AD flag (RFC 6840 §5.8).
            flags &= ~message.AUTHENTIC_DATA
        body = self._decrement_ttls(age) if age else self.body
        answers, authority, additional = self.counts
        overhead = 12 + len(query.question) + len(opt)
        if overhead + len(body) > message.MIN_PAYLOAD_BYTES and len(body) > (room := query.size_limit(tcp) - overhead):
            if self.additional_start <= room:
                # Additional records are optional (RFC 2181 §9).
                body, additional = body[: self.additional_start], 0
            else:
                answers = sum(end <= room for end in self.answer_ends)
                body = body[: self.answer_ends[answers - 1]] if answers else b""
                authority = additional = 0
                flags |= message.TRUNCATED
        header = _HEADER.pack(query.query_id, flags, 1, answers, authority, additional + 1 if opt else additional)
        return header + query.question + body + opt

    def _decrement_ttls(self, age: int) -> bytes:
        body = bytearray(self.body)
        for position in self.ttl_offsets:
            (ttl,) = _TTL.unpack_from(body, position)
            _TTL.pack_into(body, position, max(0, ttl - age))
        return bytes(body)


def failure_response(rcode: int) -> UpstreamResponse:
    """The response to a query that no server resolved."""
    return UpstreamResponse(
        message.RESPONSE | message.RECURSION_AVAILABLE | rcode, rcode, (0, 0, 0), b"", [], [], 0, _FAILURE_TTL_S
    )


def parse_response(datagram: bytes, start: int) -> UpstreamResponse:
    """Parse a response whose records begin at `start`, after its question section. Raises MessageError."""
    _, flags, _, answers, authority, additional = message.HEADER.unpack_from(datagram)
    ttl_offsets: list[int] = []
    answer_ends: list[int] = []
    min_ttl = _MAX_TTL_S
    negative_ttl: int | None = None
    rcode = flags & message.RCODE
    end = position = start
    additional_start, essential = 0, answers + authority
    edns = False
    try:
        for index in range(essential + additional):
            # Most owner names are a single compression pointer.
            position = position + 2 if datagram[position] >= 0xC0 else message.skip_name(datagram, position)
            rtype, _, ttl, length = message.RECORD.unpack_from(datagram, position)
            if rtype == message.OPT:
                if index < essential:
                    raise MessageError("OPT record outside the additional section")
                edns = True
                rcode |= ttl >> 24 << 4
                position += _RECORD_BYTES + length
                additional -= 1
                if index < essential + additional:
                    # Later records cannot move up, since names may point into them. The section is optional.
                    end, additional = start + additional_start, 0
                    del ttl_offsets[essential:]
                break
            ttl_offsets.append(position + 4 - start)
            end = position = position + _RECORD_BYTES + length
            if index < essential:
                additional_start = position - start
                if index < answers:
                    answer_ends.append(additional_start)
                elif rtype == message.SOA:
                    negative_ttl = _TTL.unpack_from(datagram, position - 4)[0]
            if ttl < min_ttl:
                min_ttl = ttl
    except struct.error, IndexError:
        raise MessageError("record goes beyond the reply") from None
    if position > len(datagram):
        raise MessageError("record goes beyond the reply")
    if not answers or rcode == message.NXDOMAIN or negative_ttl is not None:
        min_ttl = 0 if negative_ttl is None else min(min_ttl, negative_ttl, _MAX_NEGATIVE_TTL_S)
    if flags & message.TRUNCATED:
        min_ttl = 0
    flags = flags & _PASSED_FLAGS | message.RESPONSE | message.RECURSION_AVAILABLE
    counts = answers, authority, additional
    return UpstreamResponse(
        flags, rcode, counts, datagram[start:end], ttl_offsets, answer_ends, additional_start, min_ttl, edns
    )


def declines_recursion(datagram: bytes, response: UpstreamResponse, query: Query) -> bool:
    """Whether a server without recursion has referred to others, or has denied a name without authority."""
    # A negative response has a TTL from its SOA record, and a referral has none (RFC 2308 §2.2).
    if response.ttl or response.counts[0] or not query.flags & message.RECURSION_DESIRED:
        return False
    return not message.HEADER.unpack_from(datagram)[1] & (message.AUTHORITATIVE | message.RECURSION_AVAILABLE)


def matches_query(datagram: bytes, query_id: int, query: Query) -> bool:
    """Whether a message is a response with this ID and question. Its case may differ, and an error may omit it."""
    if len(datagram) < 12 or datagram[0] << 8 | datagram[1] != query_id or datagram[2] & 0xF8 != 0x80 or datagram[4]:
        return False
    if datagram[5] != 1:
        return not datagram[5] and datagram[3] & message.RCODE in FAILURES
    question = datagram[12 : 12 + len(query.question)]
    return question == query.question or (question[:-4].lower(), question[-4:]) == (query.name, query.question[-4:])
