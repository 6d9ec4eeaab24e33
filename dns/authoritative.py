"""Builds the DNS answers, with their TTL, for names of the mesh's domain and for its addresses.

An answer is kept in wire form with its question as key, so most queries cost one look-up. It is dropped when its name
or address changes. Only answers about existing names are kept, so their number is bounded. An answer that depends on
the client's networks (`dns.reachability`) is kept for each set of them.
Source: RFC 1035; RFC 8020 (empty non-terminals); RFC 8482 (ANY); docs/dns.md.
"""

import struct
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from itertools import product
from random import Random
from typing import NamedTuple

from dns.entries import qualified
from dns.message import (
    AAAA,
    ANY,
    AUTHENTIC,
    CHECKING_DISABLED,
    DS,
    HEADER,
    IN,
    MAX_NAME_BYTES,
    MIN_SIZE,
    NOERROR,
    NS,
    NXDOMAIN,
    PTR,
    RECURSION_DESIRED,
    REFUSED,
    SERVFAIL,
    SOA,
    TXT,
    A,
    Query,
    build_reply,
    opt_record,
    record,
    reply_flags,
    text_name,
    wire_name,
)
from dns.reachability import UNKNOWN, Addresses, Scope
from dns.table import NameTable

# The owner name of every answer: a pointer to the question's name.
_ASKED = b"\xc0\x0c"
_REVERSE4, _REVERSE6 = b"\x07in-addr\x04arpa\0", b"\x03ip6\x04arpa\0"
_OPT_SIZE = 11
# Kept answers to one question. A container with CAP_NET_ADMIN can make up any number of networks.
_MOST_SCOPES = 64
_ONE_QUESTION = b"\0\1\0\0\0\0\0\0"
_IN = IN.to_bytes(2, "big")
_OUR_CLASSES = (_IN, ANY.to_bytes(2, "big"))


class NotOurs(NamedTuple):
    """The name is not in our domain. `rcode`: the answer if there is no upstream server."""

    rcode: int


_NOT_OURS = NotOurs(SERVFAIL)


@dataclass(slots=True)
class _Ready:
    """A kept answer with any number of records: headers (behind the id) by that of the query, and the rest."""

    heads: dict[bytes, bytes]
    answers: list[bytes]
    authority: bytes


class Answers:
    """Answers for the domain. `probed(name)` is called for names that only queries of this router contain."""

    def __init__(self, domain: str, ttl: int, rng: Random, probed: Callable[[bytes], None]) -> None:
        wire = wire_name(qualified(domain))
        assert wire is not None, "the domain was not checked"
        self.domain = qualified(domain)
        self.wire = wire.lower()
        self._ttl = ttl
        self._shuffle = rng.shuffle
        self._probed = probed
        self._v4: NameTable | None = None
        self._v6: NameTable | None = None
        # Kept answers by lower-cased question. Most have one record; these are stored as plain bytes to save memory.
        self._single: dict[bytes, bytes] = {}
        self._ready: dict[bytes, _Ready] = {}
        self._scoped: dict[bytes, dict[Scope | None, _Ready]] = {}
        # A client's networks by its packed address; None if they are not known yet.
        self.get_scope: Callable[[bytes], Scope | None] = lambda client: UNKNOWN
        self._heads: dict[tuple[int, int, int], dict[bytes, bytes]] = {}
        self._ns = b"\x02ns" + wire
        # Lower-cased wire names below the domain that have an address.
        self._names: set[bytes] = set()
        # The domain, and the names between it and those, which exist even without an address; with their references.
        self._ancestors = Counter((self.wire,))
        # Serial, refresh, retry, expire, and the time to remember a missing name, which is that of an answer.
        self._soa = self._ns + b"\x0ahostmaster" + wire + struct.pack(">IIIII", 1, 3600, 600, 86400, ttl)
        # Our OPT records by the client's, without its size field.
        self._opts = {opt[:3] + opt[5:]: opt for opt in (opt_record(False), opt_record(True))}
        self._single_heads = self._heads_for(NOERROR, 1, 0)
        self._missing_heads = self._heads_for(NXDOMAIN, 0, 1)
        self._missing_ends = tuple(self.wire + rtype.to_bytes(2, "big") + _IN for rtype in (A, AAAA))
        self._missing_tail = record(b"", SOA, ttl, self._soa)
        self._missing_most = min(MAX_NAME_BYTES + 4, MIN_SIZE - HEADER.size - 2 - len(self._missing_tail))

    def serve(self, v4: NameTable, v6: NameTable) -> None:
        """Set the addresses of names."""
        self._v4, self._v6 = v4, v6

    def changed(self, name: str, address: int, size: int) -> None:
        """Drop the answers for a lower-cased name and for an address of `size` bytes."""
        # A peer may send a name without the final dot, which no query matches.
        wire = wire_name(name) if name.endswith(".") else None
        if wire is not None and wire != self.wire and self._is_in_domain(wire):
            assert self._v4 is not None and self._v6 is not None
            self._set_existence(wire, self._v4.has(name) or self._v6.has(name))
        if wire is not None and (self._single or self._ready or self._scoped):
            names = [wire]
            if wire.endswith(self.wire) and wire[0] + 1 + len(self.wire) == len(wire):
                names.append(wire[: wire[0] + 1] + b"\0")
            for each in names:
                for rtype in (A, AAAA):
                    self._drop(each + rtype.to_bytes(2, "big") + _IN)
        if self._single:
            self._drop(reverse_name(address, size) + PTR.to_bytes(2, "big") + _IN)

    def _set_existence(self, name: bytes, exists: bool) -> None:
        if exists == (name in self._names):
            return
        (self._names.add if exists else self._names.remove)(name)
        while (name := name[name[0] + 1 :]) != self.wire:
            self._ancestors[name] += 1 if exists else -1
            if not self._ancestors[name]:
                del self._ancestors[name]

    def _drop(self, asked: bytes) -> None:
        self._single.pop(asked, None)
        self._ready.pop(asked, None)
        self._scoped.pop(asked, None)

    # --- answers ---

    def quick(self, datagram: bytes, client: bytes = b"") -> bytes | None:
        """A kept answer to a query, at most 512 bytes; None if `answer` must be called."""
        asked = datagram[12:].lower()
        single = self._single.get(asked)
        if single is not None:
            head = self._single_heads.get(datagram[2:12])
            return None if head is None else datagram[:2] + head + datagram[12:] + single
        ready = self._ready.get(asked)
        if ready is None:
            if datagram[11:12] == b"\1":
                return self._quick_edns(datagram, client)
            if asked not in self._scoped:
                return self._quick_missing(datagram, asked)
            ready = self._scoped[asked].get(self.get_scope(client))
            if ready is None:
                return None
        head = ready.heads.get(datagram[2:12])
        if head is None:
            return None
        self._shuffle(ready.answers)
        return b"".join((datagram[:2], head, datagram[12:], *ready.answers, ready.authority))

    def _quick_edns(self, datagram: bytes, client: bytes) -> bytes | None:
        """The answer to a query with a bare OPT record: the one without it, followed by our OPT record."""
        opt = self._opts.get(datagram[-_OPT_SIZE:-8] + datagram[-6:])
        if opt is None:
            return None
        reply = self.quick(datagram[:11] + b"\0" + datagram[12:-_OPT_SIZE], client)
        if reply is None or len(reply) + _OPT_SIZE > MIN_SIZE:
            return None
        return b"".join((reply[:11], b"\1", reply[12:], opt))

    def _quick_missing(self, datagram: bytes, asked: bytes) -> bytes | None:
        """The answer for a name that does not exist in the domain; resolvers that try suffixes ask for many."""
        head = self._missing_heads.get(datagram[2:12])
        if head is None or not asked.endswith(self._missing_ends) or len(asked) > self._missing_most:
            return None
        name = asked[:-4]
        if name in self._names or name in self._ancestors or not name.isascii() or not self._at_label(name):
            return None
        owner = (0xC000 + HEADER.size + len(name) - len(self.wire)).to_bytes(2, "big")
        return b"".join((datagram[:2], head, datagram[12:], owner, self._missing_tail))

    def answer(
        self, query: Query, tcp: bool, get_scope: Callable[[], Scope | None] = lambda: UNKNOWN
    ) -> bytes | NotOurs | None:
        """Answer a query, or return NotOurs if it is valid and to be forwarded.

        `get_scope` is called only if the answer depends on the client's networks. If it returns None, so does this.
        """
        if rcode := query.find_error():
            return build_reply(query, tcp, rcode=rcode)
        name, internet = query.name, query.question.endswith(_OUR_CLASSES)
        # The domain's DS record belongs to its parent zone (RFC 4035 §3.1.4.1).
        if self._is_in_domain(name) and (query.rtype != DS or name != self.wire):
            return self._local(query, name, tcp, get_scope) if internet else build_reply(query, tcp, rcode=REFUSED)
        if not internet:
            return _NOT_OURS
        if name.endswith((_REVERSE4, _REVERSE6)) and query.rtype != DS:
            zone, size, digits = (_REVERSE4, 4, 4) if name.endswith(_REVERSE4) else (_REVERSE6, 16, 32)
            return self._reverse(query, _reverse_address(name[: -len(zone)], size, digits), size, tcp)
        if name[0] + 2 >= len(name):
            # A name of one label may be short for a name in our domain.
            return self._local(query, name[:-1] + self.wire if name[0] else b"", tcp, get_scope, short=True)
        return _NOT_OURS

    def _is_in_domain(self, name: bytes) -> bool:
        return name.endswith(self.wire) and self._at_label(name)

    def _at_label(self, name: bytes) -> bool:
        """Whether the domain begins at a label of the name, and no earlier label ends the name."""
        position, domain = 0, len(name) - len(self.wire)
        while position < domain:
            length = name[position]
            if not length:
                return False
            position += length + 1
        return position == domain

    def _local(
        self, query: Query, name: bytes, tcp: bool, get_scope: Callable[[], Scope | None], *, short: bool = False
    ) -> bytes | NotOurs | None:
        assert self._v4 is not None and self._v6 is not None
        text = text_name(name) if name else None
        lower = text.lower() if text is not None else ""
        v4, v6 = self._v4.addresses(lower), self._v6.addresses(lower)
        apex = name == self.wire and not short
        if not v4 and not v6 and not apex:
            if short:
                return NotOurs(NXDOMAIN)
            if query.rtype == TXT:
                self._probed(name)
            rcode = NOERROR if name in self._ancestors else NXDOMAIN
            return build_reply(query, tcp, rcode=rcode, authoritative=True, authority=[self._soa_record(query.name)])
        scope = None
        has_records = {A: v4, AAAA: v6, ANY: v4 or v6}.get(query.rtype)
        if has_records and Addresses(v4, v6).depend_on_client(ipv6=query.rtype == AAAA):
            if (scope := get_scope()) is None:
                return None
            static = self._v4.static_addresses(lower) | self._v6.static_addresses(lower)
            v4, v6 = Addresses(v4, v6).select(scope, static)
        answers: list[bytes] = []
        # ANY is answered with a single type of record (RFC 8482 §4.1).
        if query.rtype == A or (query.rtype == ANY and v4):
            answers = [record(_ASKED, A, self._ttl, address.to_bytes(4, "big")) for address in v4]
        elif query.rtype == AAAA or (query.rtype == ANY and v6):
            answers = [record(_ASKED, AAAA, self._ttl, address.to_bytes(16, "big")) for address in v6]
        elif apex and query.rtype in (SOA, ANY):
            answers = [self._soa_record(query.name)]
        elif apex and query.rtype == NS:
            answers = [record(_ASKED, NS, self._ttl, self._ns)]
        keep = query.rtype in (A, AAAA) and name == wire_name(lower)
        return self._give(query, answers, tcp, keep, [] if answers else [self._soa_record(query.name)], scope)

    def _reverse(self, query: Query, address: int | None, size: int, tcp: bool) -> bytes | NotOurs:
        if query.rtype not in (PTR, ANY) or address is None:
            return NotOurs(NXDOMAIN if size == 4 else SERVFAIL)
        table = self._v4 if size == 4 else self._v6
        assert table is not None
        # Registration accepts names that have no wire form, such as those with a label of 64 bytes.
        target = next(filter(None, (wire_name(name) for name in table.hostnames(address) if name != ".")), None)
        if target is None:
            return NotOurs(SERVFAIL)
        # `changed` drops only this form of the question, not ANY or numbers with leading zeros.
        keep = query.rtype == PTR and query.name == reverse_name(address, size)
        return self._give(query, [record(_ASKED, PTR, self._ttl, target)], tcp, keep, [])

    def _give(
        self,
        query: Query,
        answers: list[bytes],
        tcp: bool,
        keep: bool,
        authority: list[bytes],
        scope: Scope | None = None,
    ) -> bytes:
        """An answer about an existing name; kept if it has the usual form, for one `scope` or for all clients."""
        size = HEADER.size + len(query.question) + sum(map(len, answers)) + sum(map(len, authority))
        if keep and size <= MIN_SIZE and query.question.endswith(_IN):
            asked = query.question.lower()
            if len(answers) == 1 and not authority and scope is None:
                self._single[asked] = answers[0]
            else:
                heads = self._heads_for(NOERROR, len(answers), len(authority))
                ready = _Ready(heads, list(answers), b"".join(authority))
                if scope is None:
                    self._ready[asked] = ready
                elif len(self._scoped.setdefault(asked, {})) < _MOST_SCOPES:
                    self._scoped[asked][scope] = ready
                else:
                    self._scoped[asked] = {scope: ready}
        if len(answers) > 1:
            self._shuffle(answers)
        return build_reply(query, tcp, authoritative=True, answers=answers, authority=authority)

    def _heads_for(self, rcode: int, answers: int, authority: int) -> dict[bytes, bytes]:
        """For each possible header of a query with one question, without its id: the header of the answer."""
        heads = self._heads.get((rcode, answers, authority))
        if heads is None:
            heads = self._heads[rcode, answers, authority] = {}
            counts = b"\0\1" + answers.to_bytes(2, "big") + authority.to_bytes(2, "big") + b"\0\0"
            for bits in product((0, RECURSION_DESIRED), (0, AUTHENTIC), (0, CHECKING_DISABLED)):
                flags = sum(bits)
                answer = reply_flags(flags, rcode, True).to_bytes(2, "big") + counts
                heads[flags.to_bytes(2, "big") + _ONE_QUESTION] = answer
        return heads

    def _soa_record(self, asked: bytes) -> bytes:
        """The domain's SOA record, which tells how long to remember a missing name.

        Its owner points into the question.
        """
        offset = HEADER.size + len(asked) - len(self.wire)
        owner = (0xC000 | offset).to_bytes(2, "big") if asked.endswith(self.wire) else self.wire
        return record(owner, SOA, self._ttl, self._soa)


def reverse_name(address: int, size: int) -> bytes:
    """The wire name of an address of `size` bytes in the reverse zones."""
    packed = address.to_bytes(size, "big")
    if size == 4:
        labels = [str(octet).encode() for octet in reversed(packed)]
    else:
        labels = [digit.encode() for digit in reversed(packed.hex())]
    return b"".join(bytes((len(label),)) + label for label in labels) + (_REVERSE4 if size == 4 else _REVERSE6)


def _reverse_address(labels: bytes, size: int, digits: int) -> int | None:
    """The address in the labels of a reverse name; None if they form no whole address."""
    parts = []
    position = 0
    while position < len(labels):
        parts.append(labels[position + 1 : position + 1 + labels[position]])
        position += labels[position] + 1
    if len(parts) != digits or position != len(labels):
        return None
    try:
        if size == 4:
            octets = [int(part) for part in reversed(parts) if part.isdigit() and len(part) <= 3]
            return int.from_bytes(bytes(octets), "big") if len(octets) == 4 else None
        return int(b"".join(reversed(parts)), 16) if all(len(part) == 1 and part.isalnum() for part in parts) else None
    except ValueError:
        return None
