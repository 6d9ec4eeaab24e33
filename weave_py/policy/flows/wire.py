"""The JSON form of records, for the control socket, the mesh, the HTTP API and the history file. Sans-IO.

A *table* lists each endpoint once, and records that refer to endpoints by index. Decoding checks every value, takes
linear time, and makes text safe to display. Source: docs/protocol/flows.md.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from ipaddress import ip_network
from sys import intern
from typing import Any

from mesh.base.text import sanitise_text
from weave_py.policy.flows.records import ALIAS, OTHER_PORTS, EndpointKind, FlowEndpoint, FlowKey, FlowRecord

PAGE_RECORDS = 2000
MAX_LABELS, MAX_DNS_NAMES, MAX_TEXT = 32, 4, 400
# A page ends once it may exceed this size. It then fits into a message of the mesh monitor, which holds 1 MiB.
_PAGE_BYTES = 800_000
# A record's numbers and addresses, and its `audit_rule`, which may be added after the division into pages.
_RECORD_BYTES = 160 + MAX_TEXT
_DENIED, _PROVISIONAL, _TO_OWN_NODE, _MAY_BE_PROBES = 1, 2, 4, 8
_MAX_COUNT, _MAX_SECONDS = 2**63, 1e11
_KINDS_WITH_ADDRESS = (EndpointKind.NODE, EndpointKind.ADDRESS)

Table = dict[str, list[Any]]


class FormatError(ValueError):
    """A table, a page or a query is malformed."""


def encode_table(records: Iterable[FlowRecord]) -> Table:
    indexes: dict[FlowEndpoint, int] = {}
    rows = [_encode_record(record, indexes) for record in records]
    endpoints = [[end.kind.value, end.namespace, end.name, dict(end.labels), end.address.hex()] for end in indexes]
    return {"endpoints": endpoints, "flows": rows}


def _encode_record(record: FlowRecord, indexes: dict[FlowEndpoint, int]) -> list[Any]:
    key = record.key
    return [
        indexes.setdefault(key.source, len(indexes)),
        indexes.setdefault(key.destination, len(indexes)),
        key.protocol,
        [record.lowest_port, record.highest_port] if key.port == OTHER_PORTS else key.port,
        _DENIED * key.denied
        | _PROVISIONAL * key.provisional
        | _TO_OWN_NODE * record.to_own_node
        | _MAY_BE_PROBES * record.may_be_probes,
        record.count,
        round(record.first, 2),
        round(record.last, 2),
        record.source_address.hex(),
        record.destination_address.hex(),
        record.port_name,
        list(record.dns_names),
        record.rule,
        record.audit_rule,
    ]


def split_pages(records: Iterable[FlowRecord]) -> Iterator[list[FlowRecord]]:
    """Divide records into lists whose tables each fit into a message."""
    page: list[FlowRecord] = []
    endpoints: set[FlowEndpoint] = set()
    size = 0
    for record in records:
        if len(page) == PAGE_RECORDS or size > _PAGE_BYTES:
            yield page
            page, endpoints, size = [], set(), 0
        page.append(record)
        size += _RECORD_BYTES + len(ascii((record.rule, record.port_name, record.dns_names)))
        for endpoint in {record.key.source, record.key.destination} - endpoints:
            endpoints.add(endpoint)
            size += len(ascii(endpoint))
    if page:
        yield page


def decode_table(table: Any, max_records: int = PAGE_RECORDS) -> list[FlowRecord]:
    """Raises FormatError."""
    try:
        endpoints = [_decode_endpoint(*_read_list(row, 5)) for row in _read_list(table["endpoints"], 2 * max_records)]
        return [_decode_record(endpoints, _read_list(row, 14)) for row in _read_list(table["flows"], max_records)]
    except (KeyError, TypeError, ValueError) as error:
        raise FormatError(f"malformed flows: {sanitise_text(str(error), 100)}") from None


def _decode_endpoint(kind: Any, namespace: Any, name: Any, labels: Any, address: Any) -> FlowEndpoint:
    if not isinstance(labels, Mapping) or len(labels) > MAX_LABELS:
        raise FormatError(f"expected at most {MAX_LABELS} labels")
    kind = EndpointKind(read_text(kind))
    pairs = tuple(sorted((read_text(key), read_text(value)) for key, value in labels.items()))
    if kind is EndpointKind.CLUSTER:
        pairs = ((ALIAS, str(ip_network(read_text(labels[ALIAS]).partition("%")[0]))),)
    packed = _read_address(address) if kind in _KINDS_WITH_ADDRESS else b""
    return FlowEndpoint(kind, read_text(namespace), read_text(name), pairs, packed)


def _decode_record(endpoints: Sequence[FlowEndpoint], row: Sequence[Any]) -> FlowRecord:
    source, destination, protocol, ports, flags, count, first, last, *details = row
    source_address, destination_address, port_name, dns_names, rule, audit_rule = details
    addresses = _read_address(source_address), _read_address(destination_address)
    if len(addresses[0]) != len(addresses[1]):
        raise FormatError("the addresses are of different families")
    is_range = isinstance(ports, list)
    lowest, highest = sorted(read_number(port, 65536) for port in (_read_list(ports, 2) if is_range else [ports] * 2))
    flags = read_number(flags, 256)
    key = FlowKey(
        endpoints[read_number(source, len(endpoints))],
        endpoints[read_number(destination, len(endpoints))],
        4 if len(addresses[0]) == 4 else 6,
        read_number(protocol, 256),
        OTHER_PORTS if is_range else lowest,
        bool(flags & _DENIED),
        bool(flags & _PROVISIONAL),
    )
    return FlowRecord(
        key,
        lowest,
        highest,
        min(read_number(count, _MAX_COUNT), _MAX_COUNT >> 20),
        read_seconds(first),
        read_seconds(last),
        *addresses,
        to_own_node=bool(flags & _TO_OWN_NODE),
        may_be_probes=bool(flags & _MAY_BE_PROBES),
        port_name=read_text(port_name),
        dns_names=tuple(map(read_text, _read_list(dns_names, MAX_DNS_NAMES))),
        rule=read_text(rule),
        audit_rule=read_text(audit_rule),
    )


def _read_list(value: Any, longest: int) -> list[Any]:
    if not isinstance(value, list) or len(value) > longest:
        raise FormatError(f"expected a list of at most {longest} items")
    return value


def _read_address(value: Any) -> bytes:
    address = bytes.fromhex(value)
    if len(address) not in (4, 16):
        raise FormatError("expected an address of 4 or 16 bytes")
    return address


def read_number(value: Any, limit: int) -> int:
    if type(value) is not int or not 0 <= value < limit:
        raise FormatError(f"expected a number below {limit}")
    return value


def read_seconds(value: Any) -> float:
    if type(value) not in (int, float) or not 0 <= value < _MAX_SECONDS:
        raise FormatError("expected a time in seconds")
    return float(value)


def shift_time(at: float, seconds: float) -> float:
    """Add seconds to a time, within the range that a table can hold."""
    return min(max(0.0, at + seconds), _MAX_SECONDS - 1)


def read_text(value: Any) -> str:
    if not isinstance(value, str):
        raise FormatError("expected a string")
    return intern(sanitise_text(value, MAX_TEXT))
