"""Reads and writes the JSON documents of this package. A dataclass or a named tuple is the schema of each.

A field's key is its name in camel case, so renaming a field changes the format. `Annotated` adds another key (a
string), the valid sizes (a tuple), or a function that checks the value and returns it.

A document has a `format` number, which rises only if earlier releases must not use it. Unknown fields are ignored, and
missing ones are empty, whatever their default.
"""

import base64
import json
import re
from collections.abc import Callable, Mapping
from dataclasses import is_dataclass
from functools import cache, partial
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from types import NoneType
from typing import Annotated, Any, get_args, get_origin, get_type_hints

from weave_py.kubernetes.clusters.names import ClusterError

Network = IPv4Network | IPv6Network

_FORMAT = 1
MAX_NUMBER = (1 << 63) - 1
_PARSERS: dict[object, Callable[[str], object]] = {
    bytes: partial(base64.b64decode, validate=True),
    Network: ip_network,
    IPv4Address | IPv6Address: ip_address,
}


def encode_document(fields: Mapping[str, object]) -> str:
    """Encode a document as JSON. The same fields always give the same text."""
    return json.dumps({"format": _FORMAT, **fields}, separators=(",", ":"))


def encode_value(value: Any) -> Any:
    """The JSON form of a value. Fields that are None are left out."""
    if schema := _list_fields(value.__class__):
        return {key: encode_value(item) for name, key, _ in schema if (item := getattr(value, name)) is not None}
    if isinstance(value, tuple | frozenset):
        return list(map(encode_value, sorted(value) if isinstance(value, frozenset) else value))
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    return value if isinstance(value, int) else str(value)


def parse_document(source: str, text: str | bytes) -> dict[str, Any]:
    """Parse a document, which `source` names in errors. Raises ClusterError."""
    try:
        document = json.loads(text)
    except ValueError, RecursionError:
        document = None
    if not isinstance(document, dict):
        raise ClusterError(f"{source} is not a JSON object")
    if (number := _decode_field(int, source, "format", document.get("format"))) != _FORMAT:
        raise ClusterError(f"{source} has format {number}, but this release reads format {_FORMAT}: upgrade it")
    return document


def decode_object[Value](kind: type[Value], source: str, fields: Mapping[str, Any]) -> Value:
    """Raises ClusterError."""
    schema: type = kind
    return kind(*(_decode_field(hint, source, key, fields.get(key)) for _, key, hint in _list_fields(schema)))


@cache
def _list_fields(kind: Any) -> list[tuple[str, str, Any]]:
    """The name, key and type of each field; none if the type is no schema."""
    fields = []
    if is_dataclass(kind) or hasattr(kind, "_fields"):
        for name, hint in get_type_hints(kind, include_extras=True).items():
            camel_case = re.sub("_(.)", lambda match: match[1].upper(), name)
            fields.append((name, next((note for note in get_args(hint) if isinstance(note, str)), camel_case), hint))
    return fields


def _decode_field(hint: Any, source: str, key: str, value: Any) -> Any:
    try:
        return _decode_value(hint, source, value)
    except ValueError:
        raise ClusterError(f"{source} has an invalid field {key!r}") from None


def _decode_value(hint: Any, source: str, value: Any) -> Any:
    origin, arguments = get_origin(hint), get_args(hint)
    if origin is Annotated:
        value = _decode_value(arguments[0], source, value)
        for note in arguments[1:]:
            if isinstance(note, tuple) and len(value) not in note:
                raise ValueError
            value = note(value) if callable(note) else value
        return value
    if origin in (tuple, frozenset):
        return origin(_decode_value(arguments[0], source, item) for item in _check_type(list, value))
    if NoneType in arguments:
        return _decode_value(arguments[0], source, value) if value else None
    if _list_fields(hint):
        return decode_object(hint, source, _check_type(dict, value))
    value = _check_type(hint if hint in (int, bool) else str, value)
    # "%" would begin the zone of an IPv6 address.
    if (hint is int and not 0 <= value <= MAX_NUMBER) or (hint in _PARSERS and "%" in value):
        raise ValueError
    return _PARSERS.get(hint, hint)(value)


def _check_type(kind: type, value: Any) -> Any:
    if type(value) not in (kind, NoneType):
        raise ValueError
    return value or kind()
