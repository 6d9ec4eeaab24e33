"""The zone clusterset.local, with the names of Services that clusters export to each other. Sans-IO.

A Service's records are built at the first query after a change, so a change costs nothing until somebody asks.
Source: KEP-1645, "Kubernetes DNS-Based Multicluster Service Discovery"; RFC 2782; RFC 8020;
docs/clusters/operating.md.
"""

import contextlib
import struct
from collections.abc import Callable, Iterable, Sequence
from random import Random
from typing import NamedTuple

from dns import message
from dns.message import MessageError, Query, build_response, encode_labels, encode_record, error_response, parse_query

_TTL_S = 1
_ZONE_LABELS = [b"clusterset", b"local"]
_ZONE = encode_labels(_ZONE_LABELS)
_NS = b"\x02ns" + _ZONE
_SOA = message.encode_soa(_NS, _ZONE, _TTL_S)
_QNAME_POINTER = b"\xc0\x0c"
_ADDRESS_TYPES = {4: message.A, 16: message.AAAA}
_SRV_PRIORITY, _SRV_WEIGHT = 0, 100

# The RDATA of a name's records by type. A name without any is an empty non-terminal.
_Records = dict[int, list[bytes]]
_Labels = tuple[bytes, ...]

_FIXED_NAMES: dict[_Labels, _Records] = {
    (): {message.SOA: [_SOA], message.NS: [_NS]},
    (b"dns-version",): {message.TXT: [b"\x051.0.0"]},
    (b"svc",): {},
}


class ServicePort(NamedTuple):
    name: str
    protocol: str
    number: int


class Host(NamedTuple):
    """A ready endpoint of a headless Service, with its packed address and the ports on which it listens."""

    hostname: str
    cluster: str
    address: bytes
    ports: Sequence[ServicePort]


class ImportedService(NamedTuple):
    """A Service with its packed clusterset IPs and its ports, or a headless one with its hosts."""

    addresses: Sequence[bytes] = ()
    ports: Sequence[ServicePort] = ()
    hosts: Sequence[Host] = ()


class ClusterSetZone:
    """The zone's authoritative server. `describe(namespace, name)` returns a Service that exists.

    Until `is_loaded` is set, names are not known to be absent, so every response is SERVFAIL. `addresses` are
    those of the server, one of each family.
    """

    def __init__(
        self, describe: Callable[[str, str], ImportedService], rng: Random, addresses: Iterable[bytes] = ()
    ) -> None:
        self._fixed_names = _FIXED_NAMES | {(b"ns",): {_ADDRESS_TYPES[len(own)]: [own] for own in addresses}}
        self.is_loaded = False
        self._describe = describe
        self._rng = rng
        # By namespace and Service, the names relative to that of the Service; None until they are built.
        self._services: dict[bytes, dict[bytes, dict[_Labels, _Records] | None]] = {}

    def invalidate(self, namespace: str, name: str, *, exists: bool) -> None:
        """Note that a Service was added, changed or removed."""
        services = self._services.setdefault(namespace.encode(), {})
        if exists:
            services[name.encode()] = None
        else:
            services.pop(name.encode(), None)
            if not services:
                del self._services[namespace.encode()]

    def answer(self, datagram: bytes, *, tcp: bool) -> bytes | None:
        """The response to a message; None if it is no query."""
        try:
            query = parse_query(datagram)
        except MessageError:
            return error_response(datagram)
        if query is None:
            return None
        if rcode := query.find_error():
            return build_response(query, tcp, rcode=rcode)
        labels = message.split_labels(query.name)
        if labels[-2:] != _ZONE_LABELS or int.from_bytes(query.question[-2:], "big") not in (message.IN, message.ANY):
            return build_response(query, tcp, rcode=message.REFUSED)
        if not self.is_loaded:
            return build_response(query, tcp, rcode=message.SERVFAIL)
        records = self._find_records(tuple(labels[:-2]))
        # ANY is answered with a single type of record (RFC 8482 §4.1).
        rtype = next(iter(records)) if records and query.rtype == message.ANY else query.rtype
        if records and rtype in records:
            answers = self._select_answers(query, tcp, rtype, records[rtype])
            return build_response(query, tcp, authoritative=True, answers=answers)
        owner = (0xC000 | message.HEADER.size + len(query.name) - len(_ZONE)).to_bytes(2, "big")
        soa = encode_record(owner, message.SOA, _TTL_S, _SOA)
        rcode = message.NXDOMAIN if records is None else message.NOERROR
        return build_response(query, tcp, rcode=rcode, authoritative=True, authority=[soa])

    def _find_records(self, labels: _Labels) -> _Records | None:
        """The records of a name below the zone; None if the name does not exist."""
        if len(labels) < 2 or labels[-1] != b"svc":
            return self._fixed_names.get(labels)
        services = self._services.get(labels[-2])
        if services is None or len(labels) == 2:
            return None if services is None else {}
        name, namespace = labels[-3:-1]
        if name not in services:
            return None
        if (names := services[name]) is None:
            service = self._describe(namespace.decode(), name.decode())
            names = services[name] = _build_names(service, (*labels[-3:], *_ZONE_LABELS))
        return names.get(labels[:-3])

    def _select_answers(self, query: Query, tcp: bool, rtype: int, rdatas: list[bytes]) -> list[bytes]:
        """Records in random order. UDP gets one more than fit, which sets TC; TCP gets a subset if it must."""
        room = query.measure_room(tcp)
        answers = []
        for count in range(len(rdatas)):
            # A Fisher-Yates shuffle that ends early, so that the cost depends on the response and not on the Service.
            chosen = self._rng.randrange(count, len(rdatas))
            rdatas[count], rdatas[chosen] = rdatas[chosen], rdatas[count]
            answers.append(encode_record(_QNAME_POINTER, rtype, _TTL_S, rdatas[count]))
            room -= len(answers[-1])
            if room < 0:
                return answers[:-1] if tcp else answers
        return answers


def _build_names(service: ImportedService, origin: _Labels) -> dict[_Labels, _Records]:
    """The names at and below `origin`, relative to it. Without an address there are none."""
    names: dict[_Labels, dict[int, dict[bytes, None]]] = {}

    def add_record(labels: _Labels, rtype: int, rdata: bytes) -> None:
        names.setdefault(labels, {}).setdefault(rtype, {})[rdata] = None
        if len(labels) == 2:
            names.setdefault(labels[1:], {})

    def add_target(labels: _Labels, address: bytes, ports: Iterable[ServicePort]) -> None:
        add_record((), _ADDRESS_TYPES[len(address)], address)
        # A host whose name would be too long is reached only through the name of its Service.
        with contextlib.suppress(ValueError, struct.error):
            target = encode_labels((*labels, *origin))
            add_record(labels, _ADDRESS_TYPES[len(address)], address)
            for port in ports:
                rdata = struct.pack(">HHH", _SRV_PRIORITY, _SRV_WEIGHT, port.number) + target
                add_record((), message.SRV, rdata)
                if port.name:
                    add_record((f"_{port.name}".encode(), f"_{port.protocol.lower()}".encode()), message.SRV, rdata)

    for address in service.addresses:
        add_target((), address, service.ports)
    for host in service.hosts:
        add_target((host.hostname.encode(), host.cluster.encode()), host.address, host.ports)
    return {labels: {rtype: list(rdatas) for rtype, rdatas in records.items()} for labels, records in names.items()}
