"""Finds the addresses that a DNS response gives for its question. Sans-IO. Source: RFC 1035 §4.1, RFC 2181 §10.1.

Anybody's zone can fill a response, so the cost is linear in its size: each position is decoded as a name at most once.
Only the answer section counts, and in it only the addresses at the end of the question's CNAME chain.
"""

import struct
from typing import NamedTuple

from dns.message import (
    AAAA,
    HEADER,
    IN,
    MAX_NAME_BYTES,
    OPCODE,
    RCODE,
    RECORD,
    RESPONSE,
    TRUNCATED,
    A,
    MessageError,
    skip_name,
)

# The question and its aliases. A longer chain gives no address.
MAX_CHAIN_NAMES = 16
# The default domain of a cluster, in wire format.
CLUSTER_DOMAIN = b"\x07cluster\x05local\0"
_SERVICES_LABEL = b"\x03svc"
_CNAME = 5
_ADDRESS_SIZES = {A: 4, AAAA: 16}
_POINTER, _MAX_LABEL_BYTES = 0xC0, 63
_PLAIN_BYTES = frozenset(b"abcdefghijklmnopqrstuvwxyz0123456789-_")


class Resolution(NamedTuple):
    """The names of a CNAME chain, in lower case and wire format, and the last one's addresses with their TTLs."""

    names: tuple[bytes, ...]
    addresses: dict[bytes, int]
    alias_ttls: tuple[int, ...] = ()  # the TTLs of the CNAME records that lead to the names after the first


def parse_response(message: bytes) -> Resolution | None:
    """Return None unless this is a successful response with addresses or aliases. Raises MessageError."""
    try:
        _, flags, questions, answers, _, _ = HEADER.unpack_from(message)
        if flags & (RESPONSE | OPCODE | RCODE) != RESPONSE or questions != 1 or not answers:
            return None
        reader = _RecordReader(message)
    except IndexError, struct.error:
        raise MessageError("question goes beyond the response") from None
    try:
        for _ in range(answers):
            reader.read_record()
    except IndexError, struct.error:
        # Some clients use the whole records of a truncated response.
        if not flags & TRUNCATED:
            raise MessageError("record goes beyond the response") from None
    chain = [reader.question]
    while chain[-1] in reader.aliases:
        if len(chain) == MAX_CHAIN_NAMES:
            return None
        chain.append(reader.aliases[chain[-1]][0])
    addresses = reader.addresses.get(chain[-1], {})
    ttls = tuple(reader.aliases[name][1] for name in chain[:-1])
    return Resolution(tuple(chain), addresses, ttls) if addresses or ttls else None


def list_asked_names(resolution: Resolution, cluster_domain: bytes) -> tuple[bytes, ...]:
    """Return the names that the addresses count for: the question, and an alias that the cluster's DNS server chose.

    The server of the question's zone may have written the whole chain, so it proves nothing about the later names. The
    cluster's server resolves the target of an ExternalName Service, SERVICE.NAMESPACE.svc.DOMAIN, itself. CoreDNS's
    `autopath` answers NAME.NAMESPACE.svc.DOMAIN with an alias for the owner of the first record that NAME's zone
    returns, so for a NAME of several labels only NAME itself is believed.
    """
    question, *aliases = resolution.names
    if not aliases:
        return (question,)
    stem = aliases[0][:-1]
    services = _SERVICES_LABEL + cluster_domain
    is_service = _remove_label(_remove_label(question)) == services
    is_searched = question.startswith(stem) and _remove_label(question[len(stem) :]) == services
    return (question, aliases[0]) if is_service or is_searched else (question,)


def _remove_label(name: bytes) -> bytes:
    return name[1 + name[0] :] or name


def format_name(wire: bytes) -> str:
    """A name as printable ASCII without a final dot. Other bytes are escaped as in zone files."""
    labels, position = [], 0
    while length := wire[position]:
        label = wire[position + 1 : position + 1 + length]
        labels.append("".join(chr(byte) if byte in _PLAIN_BYTES else f"\\{byte:03}" for byte in label))
        position += 1 + length
    return ".".join(labels)


class _RecordReader:
    """Reads the question, and then one record after the other. Raises IndexError and struct.error at the end."""

    def __init__(self, message: bytes) -> None:
        self._message = message
        self._names: dict[int, bytes] = {}
        self.question = self._decode_name(HEADER.size)
        self._position = skip_name(message, HEADER.size) + 4
        self.aliases: dict[bytes, tuple[bytes, int]] = {}
        self.addresses: dict[bytes, dict[bytes, int]] = {}

    def read_record(self) -> None:
        message, owner = self._message, self._decode_name(self._position)
        position = skip_name(message, self._position)
        rtype, rclass, ttl, size = RECORD.unpack_from(message, position)
        start = position + RECORD.size
        self._position = start + size
        if self._position > len(message):
            raise IndexError
        if rclass != IN:
            return
        if rtype == _CNAME:
            if skip_name(message, start) != self._position:
                raise MessageError("alias does not fill its record")
            self.aliases.setdefault(owner, (self._decode_name(start), ttl))
        elif _ADDRESS_SIZES.get(rtype) == size:
            self.addresses.setdefault(owner, {})[message[start : self._position]] = ttl

    def _decode_name(self, position: int) -> bytes:
        message, names = self._message, self._names
        # A pointer must lead to before the labels that precede it, which excludes loops.
        limit = position
        passed: list[tuple[int, bytes]] = []
        while position not in names:
            length = message[position]
            if not length:
                names[position] = b"\0"
            elif length <= _MAX_LABEL_BYTES:
                passed.append((position, message[position : position + 1 + length].lower()))
                position += 1 + length
            elif length >= _POINTER and (target := (length - _POINTER) << 8 | message[position + 1]) < limit:
                passed.append((position, b""))
                position = limit = target
            else:
                raise MessageError("extended label or forward pointer")
        name = names[position]
        for start, label in reversed(passed):
            name = names[start] = label + name
            if len(name) > MAX_NAME_BYTES:
                raise MessageError("name of more than 255 bytes")
        return name
