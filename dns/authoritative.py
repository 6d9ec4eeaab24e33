"""Builds the authoritative responses for the mesh's zone, and for reverse lookups of its addresses. Sans-IO.

Responses are cached in wire format by their question section, so most queries cost one dictionary lookup (the fast
path). An entry is invalidated when its name or address changes. Only responses about existing names are cached, so
their number is bounded. One that depends on the client's networks (`dns.reachability`) is cached for each set of them.
Replicas that do not work are left out (`dns.replicas`).

The subdomain `hosts` repeats the names of hosts, without those of containers. It is the hosts' search domain. With the
whole zone as that, any member's container could shadow a name of a host's LAN, and containers that inherit the search
domain would find containers of other subnets by their short names. The subdomain `short` repeats all names, and answers
as if they had no dot. It is the search domain of podman's containers, which would otherwise try the host's first.
Source: RFC 1035; RFC 6303 (local reverse zones); RFC 8020 (empty non-terminals); RFC 8482 (ANY); docs/dns.md.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from itertools import product
from random import Random
from typing import NamedTuple

from dns import message
from dns.entries import qualify_name
from dns.interfaces import HOST_CONTAINER, HOSTS_LABEL, SHORT_LABEL, STATIC_CONTAINER
from dns.message import Query, build_response, decode_name, encode_name, encode_opt, encode_record, response_flags
from dns.reachability import UNKNOWN_SCOPE, NameAddresses, Scope
from dns.replicas import NO_HOSTS, ReplicaSelector, UnknownHost
from dns.table import NameTable
from mesh.base.names import PeerName

# The owner name of every answer is a compression pointer to the QNAME.
_QNAME_POINTER = b"\xc0\x0c"
_REVERSE_ZONES = _REVERSE4, _REVERSE6 = b"\x07in-addr\x04arpa\0", b"\x03ip6\x04arpa\0"
_OPT_SIZE = 11
# The limit of cached responses to one question. A container with CAP_NET_ADMIN can make up any number of networks.
_MAX_SCOPES = 64
_ONE_QUESTION = b"\0\1\0\0\0\0\0\0"
_IN = message.IN.to_bytes(2, "big")
_OUR_CLASSES = (_IN, message.ANY.to_bytes(2, "big"))


class NotAuthoritative(NamedTuple):
    """We are not authoritative for the name."""

    rcode: int  # the response if there is no upstream server


_NOT_AUTHORITATIVE = NotAuthoritative(message.SERVFAIL)


@dataclass(slots=True, eq=False, repr=False)
class _CachedResponse:
    """A cached response with any number of records."""

    heads: dict[bytes, bytes]  # maps the query's header to the response's, both without the ID
    answers: list[bytes]
    authority: bytes
    hosts: frozenset[PeerName]  # the hosts whose liveness has decided the answers


class Zone:
    """The zone's authoritative server."""

    _v4: NameTable
    _v6: NameTable

    def __init__(self, domain: str, ttl: int, rng: Random) -> None:
        wire = encode_name(qualify_name(domain))
        assert wire is not None, "the domain was not checked"
        self.domain = qualify_name(domain)
        self.wire = wire.lower()
        self._ttl = ttl
        self._shuffle = rng.shuffle
        # The cache, by lower-cased question. Most responses have one record, stored as plain bytes to save memory.
        self._single: dict[bytes, bytes] = {}
        self._multiple: dict[bytes, _CachedResponse] = {}
        self._scoped: dict[bytes, dict[Scope | None, _CachedResponse]] = {}
        # A client's networks by its packed address; None if they are not known yet.
        self.get_scope: Callable[[bytes], Scope | None] = lambda client: UNKNOWN_SCOPE
        # Whether other hosts' names may still be missing. Clients would cache NXDOMAIN, so they get SERVFAIL.
        self.is_incomplete: Callable[[], bool] = lambda: False
        # Whether an address, given with its size in bytes, has no name unless the tables have one.
        self.owns_address: Callable[[int, int], bool] = lambda address, size: False
        self.replicas = ReplicaSelector()
        self._note_use = self.replicas.used.add
        self._heads: dict[tuple[int, int, int], dict[bytes, bytes]] = {}
        self._ns = b"\x02ns" + wire
        self._hosts, self._short = (
            bytes((len(label),)) + label.encode() + self.wire for label in (HOSTS_LABEL, SHORT_LABEL)
        )
        # The lower-cased names below the apex that have an address, in wire format.
        self._names: set[bytes] = set()
        # The apex and the empty non-terminals, which exist without an address, with their reference counts.
        self._ancestors = Counter((self.wire, self._hosts, self._short))
        self._soa = message.encode_soa(self._ns, wire, ttl)
        # Our OPT records by the client's, without its size field.
        self._opts = {opt[:3] + opt[5:]: opt for opt in (encode_opt(False), encode_opt(True))}
        self._single_heads = self._map_headers(message.NOERROR, 1, 0)
        self._nxdomain_heads = self._map_headers(message.NXDOMAIN, 0, 1)
        self._nxdomain_suffixes = tuple(
            self.wire + rtype.to_bytes(2, "big") + _IN for rtype in (message.A, message.AAAA)
        )
        self._nxdomain_soa = encode_record(b"", message.SOA, ttl, self._soa)
        self._nxdomain_max_bytes = min(
            message.MAX_NAME_BYTES + 4, message.MIN_PAYLOAD_BYTES - message.HEADER.size - 2 - len(self._nxdomain_soa)
        )

    def set_tables(self, v4: NameTable, v6: NameTable) -> None:
        """Set the tables that the responses are built from."""
        self._v4, self._v6 = v4, v6

    def invalidate(self, name: str, address: int, size: int) -> None:
        """Invalidate the cached responses for a lower-cased name and for an address of `size` bytes."""
        # A peer may send a name without the final dot, which no query matches.
        wire = encode_name(name) if name.endswith(".") else None
        if wire is not None and wire != self.wire and wire.endswith(self.wire) and self._has_zone_at_label(wire):
            self._set_existence(wire, self._v4.has(name) or self._v6.has(name))
        self._invalidate_name(wire)
        if self._single:
            self._invalidate_question(reverse_name(address, size) + message.PTR.to_bytes(2, "big") + _IN)

    def invalidate_address(self, packed: bytes) -> None:
        """Invalidate the cached responses for the names of an address that has become ready or unready."""
        for name in (self._v4 if len(packed) == 4 else self._v6).hostnames(int.from_bytes(packed, "big")):
            self._invalidate_name(encode_name(name.lower()))

    def invalidate_host(self, host: PeerName) -> None:
        """Invalidate the cached responses that depend on a host's liveness."""
        for name in self.replicas.take_names(host):
            self._invalidate_name(encode_name(name))

    def _invalidate_name(self, wire: bytes | None) -> None:
        if wire is not None and (self._single or self._multiple or self._scoped):
            names = [wire]
            if wire.endswith(self.wire):
                names.append(wire.removesuffix(self.wire) + self._short)
                if wire[0] + 1 + len(self.wire) == len(wire):
                    names.append(wire[: wire[0] + 1] + b"\0")
            for qname in names:
                for rtype in (message.A, message.AAAA):
                    self._invalidate_question(qname + rtype.to_bytes(2, "big") + _IN)

    def _set_existence(self, name: bytes, exists: bool) -> None:
        if exists == (name in self._names):
            return
        (self._names.add if exists else self._names.remove)(name)
        while (name := name[name[0] + 1 :]) != self.wire:
            self._ancestors[name] += 1 if exists else -1
            if not self._ancestors[name]:
                del self._ancestors[name]

    def _invalidate_question(self, question: bytes) -> None:
        self._single.pop(question, None)
        self._multiple.pop(question, None)
        self._scoped.pop(question, None)

    # --- responses ---

    def try_fast_path(self, datagram: bytes, client: bytes = b"") -> bytes | None:
        """The fast path: a response of at most 512 bytes without parsing the query; None if `answer` must be called."""
        asked = datagram[12:]
        question = asked.lower()
        single = self._single.get(question)
        if single is not None:
            head = self._single_heads.get(datagram[2:12])
            return None if head is None else datagram[:2] + head + asked + single
        cached = self._multiple.get(question)
        if cached is None:
            if datagram[11:12] == b"\1":
                return self._respond_with_edns(datagram, client)
            if question not in self._scoped:
                return (
                    self._respond_nxdomain(datagram, question) if question.endswith(self._nxdomain_suffixes) else None
                )
            cached = self._scoped[question].get(self.get_scope(client))
            if cached is None:
                return None
        head = cached.heads.get(datagram[2:12])
        if head is None:
            return None
        self._note_use(cached.hosts)
        self._shuffle(cached.answers)
        return b"".join((datagram[:2], head, asked, *cached.answers, cached.authority))

    def _respond_with_edns(self, datagram: bytes, client: bytes) -> bytes | None:
        """The response to a query with a bare OPT record: the one without EDNS, followed by our OPT record."""
        opt = self._opts.get(datagram[-_OPT_SIZE:-8] + datagram[-6:])
        if opt is None:
            return None
        response = self.try_fast_path(datagram[:11] + b"\0" + datagram[12:-_OPT_SIZE], client)
        if response is None or len(response) + _OPT_SIZE > message.MIN_PAYLOAD_BYTES:
            return None
        return b"".join((response[:11], b"\1", response[12:], opt))

    def _respond_nxdomain(self, datagram: bytes, question: bytes) -> bytes | None:
        """NXDOMAIN for an A or AAAA query in the zone. Stub resolvers cause many with their search lists."""
        head = self._nxdomain_heads.get(datagram[2:12])
        if head is None or len(question) > self._nxdomain_max_bytes or self.is_incomplete():
            return None
        name = question[:-4]
        if name in self._names or name in self._ancestors or not name.isascii() or not self._has_zone_at_label(name):
            return None
        if self._expand_host_alias(name) in self._names or self._expand_short_alias(name):
            return None
        owner = (0xC000 + message.HEADER.size + len(name) - len(self.wire)).to_bytes(2, "big")
        return b"".join((datagram[:2], head, datagram[12:], owner, self._nxdomain_soa))

    def answer(
        self, query: Query, tcp: bool, client: bytes = b"", scope: Scope | None = None
    ) -> bytes | NotAuthoritative | UnknownHost | None:
        """Answer a query, or return NotAuthoritative if it is valid and must be forwarded.

        Returns None if the response depends on the client's networks, and neither `scope` nor `get_scope` has them.
        """
        if rcode := query.find_error():
            return build_response(query, tcp, rcode=rcode)
        name, class_in = query.name, query.question.endswith(_OUR_CLASSES)
        # The zone's DS record belongs to its parent zone (RFC 4035 §3.1.4.1).
        if (
            name.endswith(self.wire)
            and self._has_zone_at_label(name)
            and (query.rtype != message.DS or name != self.wire)
        ):
            if not class_in:
                return build_response(query, tcp, rcode=message.REFUSED)
            full = self._expand_short_alias(name)
            return self._answer_forward(query, full or name, tcp, client, scope, short=bool(full))
        if not class_in:
            return _NOT_AUTHORITATIVE
        if name.endswith(_REVERSE_ZONES) and query.rtype != message.DS:
            zone, size, digits = (_REVERSE4, 4, 4) if name.endswith(_REVERSE4) else (_REVERSE6, 16, 32)
            return self._answer_reverse(query, _parse_reverse_labels(name[: -len(zone)], size, digits), size, tcp)
        if name[0] + 2 >= len(name) and query.rtype not in (message.DS, message.DNSKEY):
            # A name of one label may be short for one in our domain, but a DNSSEC validator means the top-level domain.
            return self._answer_forward(
                query, name[:-1] + self.wire if name[0] else b"", tcp, client, scope, short=True
            )
        return _NOT_AUTHORITATIVE

    def may_learn_soon(self, name: bytes) -> bool:
        """Whether a query's name, full or short, may be among those that other hosts have yet to send."""
        if not self.is_incomplete():
            return False
        if name[0] + 2 == len(name):
            name = name[:-1] + self.wire
        name = self._expand_host_alias(name) or self._expand_short_alias(name) or name
        return name != self.wire and name.endswith(self.wire) and name not in self._names

    def _expand_host_alias(self, name: bytes) -> bytes | None:
        """Return NAME.DOMAIN for NAME.hosts.DOMAIN, and None for any other name."""
        end = name[0] + 1
        return name[:end] + self.wire if name[end:] == self._hosts else None

    def _expand_short_alias(self, name: bytes) -> bytes | None:
        """Return NAME.DOMAIN for NAME.short.DOMAIN if NAME.DOMAIN exists, and None for any other name."""
        if not name.endswith(self._short):
            return None
        full = name.removesuffix(self._short) + self.wire
        return full if full in self._names else None

    def _list_addresses(self, name: bytes) -> tuple[str, list[int], list[int]]:
        """Return the lower-cased name under which a name's addresses are registered, and those of both families."""
        if name and (full := self._expand_host_alias(name)):
            text = (decode_name(full) or "").lower()
            v4, v6 = (sorted(table.addresses_of(text, HOST_CONTAINER)) for table in (self._v4, self._v6))
            if v4 or v6:
                return text, v4, v6
        text = ((decode_name(name) if name else None) or "").lower()
        return text, self._v4.addresses(text), self._v6.addresses(text)

    def _has_zone_at_label(self, name: bytes) -> bool:
        """Whether the zone's name begins at a label boundary of `name`, and no earlier label is the root."""
        position, domain = 0, len(name) - len(self.wire)
        while position < domain:
            length = name[position]
            if not length:
                return False
            position += length + 1
        return position == domain

    def _answer_forward(
        self, query: Query, name: bytes, tcp: bool, client: bytes, known_scope: Scope | None, *, short: bool = False
    ) -> bytes | NotAuthoritative | UnknownHost | None:
        lower, v4, v6 = self._list_addresses(name)
        apex = name == self.wire and not short
        scope = None
        has_records = {message.A: v4, message.AAAA: v6, message.ANY: v4 or v6}.get(query.rtype)
        if (short and (v4 or v6)) or (
            has_records and NameAddresses(v4, v6).depend_on_client(ipv6=query.rtype == message.AAAA)
        ):
            if (scope := known_scope or self.get_scope(client)) is None:
                return None
            owners = (STATIC_CONTAINER, HOST_CONTAINER) if short else (STATIC_CONTAINER,)
            static = self._v4.addresses_of(lower, *owners) | self._v6.addresses_of(lower, *owners)
            v4, v6 = NameAddresses(v4, v6).select(scope, static, is_short=short)
        if not v4 and not v6 and not apex:
            if name and self.is_incomplete():
                return build_response(query, tcp, rcode=message.SERVFAIL)
            if short and not query.name.endswith(self._short):
                # A query for other records may mean a top-level domain, of which we know nothing.
                may_be_domain = name and query.rtype not in (message.A, message.AAAA)
                return _NOT_AUTHORITATIVE if may_be_domain else NotAuthoritative(message.NXDOMAIN)
            rcode = message.NOERROR if query.name in self._ancestors else message.NXDOMAIN
            return build_response(
                query, tcp, rcode=rcode, authoritative=True, authority=[self._build_soa_record(query.name)]
            )
        hosts = NO_HOSTS
        if has_records and len(v4) + len(v6) > 1:
            entries = self._v4.list_served(lower), self._v6.list_served(lower)
            if isinstance(working := self.replicas.select(lower, NameAddresses(v4, v6), entries), UnknownHost):
                return working
            (v4, v6), hosts = working
        answers: list[bytes] = []
        # ANY is answered with a single type of record (RFC 8482 §4.1).
        if query.rtype == message.A or (query.rtype == message.ANY and v4):
            answers = [
                encode_record(_QNAME_POINTER, message.A, self._ttl, address.to_bytes(4, "big")) for address in v4
            ]
        elif query.rtype == message.AAAA or (query.rtype == message.ANY and v6):
            answers = [
                encode_record(_QNAME_POINTER, message.AAAA, self._ttl, address.to_bytes(16, "big")) for address in v6
            ]
        elif apex and query.rtype in (message.SOA, message.ANY):
            answers = [self._build_soa_record(query.name)]
        elif apex and query.rtype == message.NS:
            answers = [encode_record(_QNAME_POINTER, message.NS, self._ttl, self._ns)]
        # `invalidate` knows nothing of the subdomain of hosts, so no name there is cached.
        is_registered_name = name == encode_name(lower) and not name.endswith(self._hosts)
        cacheable = query.rtype in (message.A, message.AAAA) and is_registered_name
        return self._build_and_cache(
            query, answers, tcp, cacheable, [] if answers else [self._build_soa_record(query.name)], scope, hosts
        )

    def _answer_reverse(self, query: Query, address: int | None, size: int, tcp: bool) -> bytes | NotAuthoritative:
        is_ours = address is not None and self.owns_address(address, size)
        wants_name = query.rtype in (message.PTR, message.ANY)
        if address is None or not (wants_name or is_ours):
            return NotAuthoritative(message.NXDOMAIN if size == 4 else message.SERVFAIL)
        table = self._v4 if size == 4 else self._v6
        # Registration accepts names that have no wire format, such as those with a label of 64 bytes.
        target = next(filter(None, (encode_name(name) for name in table.hostnames(address) if name != ".")), None)
        if target is None and not is_ours:
            return NotAuthoritative(message.SERVFAIL)
        if target is None and self.is_incomplete():
            return build_response(query, tcp, rcode=message.SERVFAIL)
        if target is None or not wants_name:
            return build_response(query, tcp, rcode=message.NOERROR if target else message.NXDOMAIN, authoritative=True)
        # `invalidate` invalidates only this form of the question, not ANY or numbers with leading zeros.
        cacheable = query.rtype == message.PTR and query.name == reverse_name(address, size)
        return self._build_and_cache(
            query, [encode_record(_QNAME_POINTER, message.PTR, self._ttl, target)], tcp, cacheable, []
        )

    def _build_and_cache(
        self,
        query: Query,
        answers: list[bytes],
        tcp: bool,
        cacheable: bool,
        authority: list[bytes],
        scope: Scope | None = None,
        hosts: frozenset[PeerName] = NO_HOSTS,
    ) -> bytes:
        """Build a response about an existing name. A cacheable one is stored for one `scope` or for all clients."""
        size = message.HEADER.size + len(query.question) + sum(map(len, answers)) + sum(map(len, authority))
        if cacheable and size <= message.MIN_PAYLOAD_BYTES and query.question.endswith(_IN):
            question = query.question.lower()
            if len(answers) == 1 and not authority and scope is None and not hosts:
                self._single[question] = answers[0]
            else:
                heads = self._map_headers(message.NOERROR, len(answers), len(authority))
                cached = _CachedResponse(heads, list(answers), b"".join(authority), hosts)
                if scope is None:
                    self._multiple[question] = cached
                elif len(self._scoped.setdefault(question, {})) < _MAX_SCOPES:
                    self._scoped[question][scope] = cached
                else:
                    self._scoped[question] = {scope: cached}
        if len(answers) > 1:
            self._shuffle(answers)
        return build_response(query, tcp, authoritative=True, answers=answers, authority=authority)

    def _map_headers(self, rcode: int, answers: int, authority: int) -> dict[bytes, bytes]:
        """Map each possible header of a query with one question to the header of its response, both without the ID."""
        heads = self._heads.get((rcode, answers, authority))
        if heads is None:
            heads = self._heads[rcode, answers, authority] = {}
            counts = b"\0\1" + answers.to_bytes(2, "big") + authority.to_bytes(2, "big") + b"\0\0"
            for bits in product(
                (0, message.RECURSION_DESIRED), (0, message.AUTHENTIC_DATA), (0, message.CHECKING_DISABLED)
            ):
                flags = sum(bits)
                answer = response_flags(flags, rcode, True).to_bytes(2, "big") + counts
                heads[flags.to_bytes(2, "big") + _ONE_QUESTION] = answer
        return heads

    def _build_soa_record(self, qname: bytes) -> bytes:
        """The zone's SOA record, for negative caching. Its owner name points into the QNAME if possible."""
        offset = message.HEADER.size + len(qname) - len(self.wire)
        owner = (0xC000 | offset).to_bytes(2, "big") if qname.endswith(self.wire) else self.wire
        return encode_record(owner, message.SOA, self._ttl, self._soa)


def reverse_name(address: int, size: int) -> bytes:
    """The name of an address of `size` bytes in the reverse zones, in wire format."""
    packed = address.to_bytes(size, "big")
    if size == 4:
        labels = [str(byte).encode() for byte in reversed(packed)]
    else:
        labels = [digit.encode() for digit in reversed(packed.hex())]
    return b"".join(bytes((len(label),)) + label for label in labels) + (_REVERSE4 if size == 4 else _REVERSE6)


def _parse_reverse_labels(labels: bytes, size: int, digits: int) -> int | None:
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
            values = [int(part) for part in reversed(parts) if part.isdigit() and len(part) <= 3]
            return int.from_bytes(bytes(values), "big") if len(values) == 4 else None
        return int(b"".join(reversed(parts)), 16) if all(len(part) == 1 and part.isalnum() for part in parts) else None
    except ValueError:
        return None
