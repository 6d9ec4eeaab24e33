"""The wire format of the gossip channel `exports`: one JSON object in each message. Sans-IO.

The decoder accepts only what an API server accepts, since the values end up in objects and DNS records.
Source: docs/protocol/exports.md.
"""

import json
import re
from collections.abc import Mapping
from ipaddress import IPv4Address, IPv6Address
from typing import Any, NoReturn

from mesh.base.errors import ProtocolError
from mesh.base.names import PeerName
from mesh.base.text import quoted
from mesh.gossip.replication import UPDATES_PER_MESSAGE, RepairRequest, Update, Updates, Version, VersionDigest
from weave_py.kubernetes.clusters.names import DNS_LABEL
from weave_py.kubernetes.clusters.services.model import (
    Changes,
    Export,
    ExportedPort,
    Pairs,
    ServiceChange,
    ServiceEndpoint,
    ServiceKey,
    ServiceSpec,
    Slice,
)

CHANNEL = "exports"
# The limit for all exports of one cluster, whose full state must fit into one message.
MAX_STATE_BYTES = 4 << 20
SLICE_ID_BYTES = 5

_MAX_PORTS, _MAX_ENDPOINTS, _MAX_PAIRS, _MAX_PAIR_CHARACTERS, _MAX_VERSIONS = 100, 1000, 64, 4096, 1024
_MAX_AFFINITY_S = 86400
# Upper bounds of the punctuation around a Service's row, and of a slice's ID with its punctuation.
_ROW_BYTES, _SLICE_BYTES = 12, 14

_NAME_PART = "[A-Za-z0-9](?:[A-Za-z0-9_.-]{0,61}[A-Za-z0-9])?"
_QUALIFIED = rf"(?:(?=[^/]{{1,253}}/){DNS_LABEL}(?:\.{DNS_LABEL})*/)?{_NAME_PART}"
_LABEL, _LABEL_OR_EMPTY = re.compile(DNS_LABEL), re.compile(f"(?:{DNS_LABEL})?")
_KEY, _KEY_OR_EMPTY = re.compile(_QUALIFIED), re.compile(f"(?:{_QUALIFIED})?")
_LABEL_VALUE, _UNICODE = re.compile(f"(?:{_NAME_PART})?"), re.compile("[^\ud800-\udfff]*")
_PROTOCOL, _FAMILY, _POLICY = re.compile("TCP|UDP|SCTP"), re.compile("IPv4|IPv6"), re.compile("Cluster|Local")
_ADDRESS = re.compile("[0-9A-Fa-f:.]{2,45}")
_SLICE_ID = re.compile(f"[0-9a-f]{{{2 * SLICE_ID_BYTES}}}")

Message = VersionDigest | RepairRequest | Updates[Changes]


class ExportsCodec:
    """The channel's `mesh.gossip.replication.Codec`."""

    def encode(self, message: Message) -> bytes:
        document: dict[str, Any]
        match message:
            case VersionDigest():
                document = {"digest": message}
            case RepairRequest(versions):
                document = {"request": versions}
            case Updates(updates):
                document = {"updates": [[*version, base, _format_changes(rows)] for version, base, rows in updates]}
        return _encode_json(document).encode()

    def decode(self, sender: PeerName, message: bytes) -> Message | None:
        """Decode a message; None for one of a later release. Raises ProtocolError."""
        match _decode_json(message):
            case {"digest": [peer, value]}:
                return VersionDigest(_parse_peer(peer), _check_number("digest", value, 0, 2**64 - 1))
            case {"request": None}:
                return RepairRequest(None)
            case {"request": versions}:
                rows = _check_rows("versions", versions, _MAX_VERSIONS, 3)
                return RepairRequest([_parse_version(*row) for row in rows])
            case {"updates": updates}:
                return Updates([_parse_update(*row) for row in _check_rows("updates", updates, UPDATES_PER_MESSAGE, 5)])
        return None


def encode_exports(exports: Mapping[str, Export]) -> str:
    """The exports of one Service by cluster, as its ServiceImport stores them."""
    return _encode_json({cluster: _format_export(export) for cluster, export in exports.items()})


def decode_exports(text: str) -> dict[str, Export]:
    """Raises ProtocolError."""
    document = _check_object("exports", _decode_json(text))
    return {_check_text("cluster", cluster, _LABEL): _parse_export(export) for cluster, export in document.items()}


def check_change(key: ServiceKey, change: ServiceChange) -> None:
    """Raise ProtocolError if other gateways would refuse this change."""
    _parse_changes(json.loads(_encode_json(_format_changes({key: change}))))


def measure_export(key: ServiceKey, export: Export) -> int:
    """The bytes that a Service without slices adds to a full state."""
    return _ROW_BYTES + len(key.namespace) + len(key.name) + len(_encode_json(_format_export(export)))


def measure_slice(part: Slice) -> int:
    """The bytes that a slice adds to a full state."""
    return _SLICE_BYTES + len(_encode_json(_format_slice(part)))


# --- encoding ---


def _encode_json(document: object) -> str:
    return json.dumps(document, separators=(",", ":"))


def _format_changes(changes: Changes) -> list[object]:
    rows: list[object] = []
    for key, change in changes.items():
        slices = {name: part and _format_slice(part) for name, part in change.slices.items()} if change else {}
        rows.append([*key, change and _format_export(change.export), slices])
    return rows


def _format_export(export: Export) -> dict[str, object]:
    spec = export.spec
    optional = {
        "headless": spec.headless,
        "affinity": spec.affinity_s,
        "internalPolicy": spec.internal_policy != "Cluster" and spec.internal_policy,
        "distribution": spec.distribution,
        "labels": export.labels,
        "annotations": export.annotations,
    }
    required = {"created": export.created, "ports": spec.ports, "families": spec.families}
    return required | {name: value for name, value in optional.items() if value}


def _format_slice(part: Slice) -> dict[str, object]:
    return {"family": part.family, "ports": part.ports, "endpoints": [endpoint[:2] for endpoint in part.endpoints]}


# --- decoding ---


def _decode_json(text: str | bytes) -> Any:
    try:
        return json.loads(text)
    except ValueError, RecursionError:
        raise ProtocolError("invalid JSON") from None


def _parse_peer(name: Any) -> PeerName:
    return PeerName(_check_number("peer name", name, 0, 2**48 - 1))


def _parse_version(origin: Any, uid: Any, number: Any) -> Version:
    uid, number = _check_number("UID", uid, 0, 2**64 - 1), _check_number("version", number, 0, 2**32 - 1)
    return Version(_parse_peer(origin), uid, number)


def _parse_update(origin: Any, uid: Any, number: Any, base: Any, rows: Any) -> Update[Changes]:
    version = _parse_version(origin, uid, number)
    return Update(version, _check_number("base", base, 0, version.number), _parse_changes(rows))


def _parse_changes(rows: Any) -> Changes:
    changes: dict[ServiceKey, ServiceChange | None] = {}
    for namespace, name, export, slices in _check_rows("Services", rows, MAX_STATE_BYTES, 4):
        key = ServiceKey(_check_text("namespace", namespace, _LABEL), _check_text("name", name, _LABEL))
        parts = {
            _check_text("slice ID", identifier, _SLICE_ID): None if part is None else _parse_slice(part)
            for identifier, part in _check_object("slices", slices).items()
        }
        changes[key] = None if export is None else ServiceChange(_parse_export(export), parts)
    return changes


def _parse_export(document: Any) -> Export:
    fields = _check_object("export", document)
    families = _check_list("IP families", fields.get("families"), 2)
    spec = ServiceSpec(
        headless=fields.get("headless") is True,
        ports=_parse_ports(fields.get("ports")),
        families=tuple(_check_text("IP family", family, _FAMILY) for family in families),
        affinity_s=_check_number("affinity timeout", fields.get("affinity", 0), 0, _MAX_AFFINITY_S),
        internal_policy=_check_text("internal traffic policy", fields.get("internalPolicy", "Cluster"), _POLICY),
        distribution=_check_text("traffic distribution", fields.get("distribution", ""), _KEY_OR_EMPTY),
    )
    return Export(
        _check_number("creation time", fields.get("created"), 0, 2**63 - 1),
        spec,
        _parse_pairs("label", fields.get("labels", []), _LABEL_VALUE),
        _parse_pairs("annotation", fields.get("annotations", []), _UNICODE),
    )


def _parse_pairs(kind: str, rows: Any, pattern: re.Pattern[str]) -> Pairs:
    pairs = tuple(
        (_check_text(f"{kind} key", key, _KEY), _check_text(f"{kind} value", value, pattern))
        for key, value in _check_rows(f"{kind}s", rows, _MAX_PAIRS, 2)
    )
    if sum(len(key) + len(value) for key, value in pairs) > _MAX_PAIR_CHARACTERS:
        raise ProtocolError(f"more than {_MAX_PAIR_CHARACTERS} characters of {kind}s")
    return pairs


def _parse_ports(rows: Any) -> tuple[ExportedPort, ...]:
    return tuple(
        ExportedPort(
            _check_text("port name", name, _LABEL_OR_EMPTY),
            _check_text("protocol", protocol, _PROTOCOL),
            _check_number("port", number, 1, 65535),
            _check_text("application protocol", app_protocol, _KEY_OR_EMPTY),
        )
        for name, protocol, number, app_protocol in _check_rows("ports", rows, _MAX_PORTS, 4)
    )


def _parse_slice(document: Any) -> Slice:
    fields = _check_object("slice", document)
    family = _check_text("IP family", fields.get("family"), _FAMILY)
    endpoints = tuple(
        ServiceEndpoint(_check_address(family, address), _check_text("hostname", hostname, _LABEL_OR_EMPTY))
        for address, hostname in _check_rows("endpoints", fields.get("endpoints"), _MAX_ENDPOINTS, 2)
    )
    return Slice(family, _parse_ports(fields.get("ports")), endpoints)


def _check_address(family: str, value: Any) -> str:
    try:
        (IPv4Address if family == "IPv4" else IPv6Address)(_check_text(f"{family} address", value, _ADDRESS))
    except ValueError:
        _refuse_value(f"{family} address", value)
    return str(value)


def _check_text(what: str, value: Any, pattern: re.Pattern[str]) -> str:
    if not isinstance(value, str) or not pattern.fullmatch(value):
        _refuse_value(what, value)
    return value


def _check_number(what: str, value: Any, lowest: int, highest: int) -> int:
    if type(value) is not int or not lowest <= value <= highest:
        _refuse_value(what, value)
    return value


def _check_object(what: str, value: Any) -> dict[str, Any]:
    if not isinstance(value, dict):
        _refuse_value(what, value)
    return value


def _check_list(what: str, value: Any, limit: int) -> list[Any]:
    if not isinstance(value, list):
        _refuse_value(what, value)
    if len(value) > limit:
        raise ProtocolError(f"more than {limit} {what}")
    return value


def _check_rows(what: str, value: Any, limit: int, columns: int) -> list[list[Any]]:
    rows = _check_list(what, value, limit)
    if not all(isinstance(row, list) and len(row) == columns for row in rows):
        _refuse_value(what, value)
    return rows


def _refuse_value(what: str, value: Any) -> NoReturn:
    shown = "" if isinstance(value, list | dict) else f" {quoted(repr(value))}"
    raise ProtocolError(f"invalid {what}{shown}")
