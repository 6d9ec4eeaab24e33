"""Reads and writes the JSON documents of this package.

A document has a `format` number, which rises only if earlier releases must not use it. Unknown fields are ignored, and
missing ones are empty.
"""

import base64
import json
from collections.abc import Iterable, Mapping
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import Any, Self, TypeVar

from weave_py.clusters.names import ClusterError

Network = IPv4Network | IPv6Network
Value = TypeVar("Value")

_FORMAT = 1
MAX_NUMBER = (1 << 63) - 1


def encode_document(fields: Mapping[str, object]) -> str:
    """The same fields always give the same text."""
    return json.dumps({"format": _FORMAT, **fields}, separators=(",", ":"))


def encode_bytes(value: bytes) -> str:
    return base64.b64encode(value).decode()


def format_networks(networks: Iterable[Network]) -> list[str]:
    return [str(network) for network in networks]


class Fields:
    """The fields of a JSON object, checked as they are read. `source` names it in errors. All raise ClusterError."""

    def __init__(self, source: str, fields: Mapping[str, Any]) -> None:
        self._source = source
        self._fields = fields

    @classmethod
    def parse(cls, source: str, text: str | bytes) -> Self:
        try:
            document = json.loads(text)
        except (ValueError, RecursionError):
            document = None
        if not isinstance(document, dict):
            raise ClusterError(f"{source} is not a JSON object")
        fields = cls(source, document)
        if (number := fields.get_number("format")) != _FORMAT:
            raise ClusterError(f"{source} has format {number}, but this release reads format {_FORMAT}: upgrade it")
        return fields

    def get_text(self, key: str) -> str:
        return self._get_value(key, str, "")

    def get_flag(self, key: str) -> bool:
        return self._get_value(key, bool, default=False)

    def get_number(self, key: str) -> int:
        if not 0 <= (number := self._get_value(key, int, 0)) <= MAX_NUMBER:
            raise self._build_error(key)
        return number

    def get_bytes(self, key: str, *sizes: int) -> bytes:
        return self._decode_bytes(key, self.get_text(key), sizes)

    def get_texts(self, key: str) -> tuple[str, ...]:
        return self._get_list(key, str)

    def get_byte_strings(self, key: str, *sizes: int) -> tuple[bytes, ...]:
        return tuple(self._decode_bytes(key, text, sizes) for text in self.get_texts(key))

    def get_networks(self, key: str) -> tuple[Network, ...]:
        try:
            networks = tuple(map(ip_network, self.get_texts(key)))
        except ValueError:
            raise self._build_error(key) from None
        if any("%" in str(network) for network in networks):
            raise self._build_error(key)
        return networks

    def get_object(self, key: str) -> "Fields | None":
        fields: dict[str, Any] = self._get_value(key, dict, {})
        return Fields(self._source, fields) if fields else None

    def get_objects(self, key: str) -> list["Fields"]:
        return [Fields(self._source, fields) for fields in self._get_list(key, dict)]

    def _get_value(self, key: str, kind: type[Value], default: Value) -> Value:
        value = self._fields.get(key)
        if value is None:
            return default
        if type(value) is not kind:
            raise self._build_error(key)
        return value

    def _get_list(self, key: str, kind: type[Value]) -> tuple[Value, ...]:
        items: list[Value] = self._get_value(key, list, [])
        if any(type(item) is not kind for item in items):
            raise self._build_error(key)
        return tuple(items)

    def _decode_bytes(self, key: str, text: str, sizes: tuple[int, ...]) -> bytes:
        try:
            value = base64.b64decode(text, validate=True)
        except ValueError:
            raise self._build_error(key) from None
        if sizes and len(value) not in sizes:
            raise self._build_error(key)
        return value

    def _build_error(self, key: str) -> ClusterError:
        return ClusterError(f"{self._source} has an invalid field {key!r}")
