"""The wire format of the mesh monitor's gossip channel `view`: a format byte, then a zlib-compressed JSON object.

A node's state is a map of small *fields*. An update (`StateUpdate`) carries only the fields that changed since a base
version, so messages stay small, and a receiver detects a lost update by its version. Sans-IO.
Source: docs/protocol/extensions.md, "View".
"""

import json
import re
import zlib
from collections import Counter
from collections.abc import Iterable, Mapping
from functools import lru_cache
from itertools import accumulate
from sys import getsizeof
from types import MappingProxyType
from typing import Any, NamedTuple, NoReturn, cast

from mesh.base.config import LIMITS
from mesh.base.text import sanitise_text

CHANNEL = "view"
_FORMAT = b"\x01"
# The size limit of a decompressed message. A node with a thousand links and pods needs far less.
_MAX_BYTES = 1 << 20
_MAX_FIELDS, _MAX_KEY, _MAX_TEXT, _MAX_ITEMS = 8000, 100, 400, 16
_MAX_NUMBER = 1 << 63
MAX_SECONDS = 1e11
# Fields that no two nodes have in common. Interning them would only keep the fields of deleted pods alive.
_NODE_SPECIFIC = ("pod:", "called:", "space")
_HEADER = re.compile(rb'{"run":(\d{1,20}),"base":(\d{1,18}),"version":(\d{1,18}),"clock":(\d{1,11}\.\d{1,9}),')
_TYPICAL_FIELD_BYTES = 100
# The memory of a field's slot in its map, and the largest field that is interned.
_SLOT_BYTES, _MAX_INTERNED_BYTES = 40, 640
_INTERNED_PER_NODE = 128
# The length limit of a string in a reply. An event contains two fields as JSON, and may quote another.
_MAX_ANSWER_TEXT = 4096
# Room for the other members of a reply.
_REPLY_HEADER_BYTES = 100

Scalar = str | int | float | bool | None
FieldValue = tuple[Scalar, ...]
Fields = Mapping[str, FieldValue]


class StateUpdate(NamedTuple):
    """An update: the sender's fields that changed after version `base`, or its full state if `base` is 0."""

    incarnation: int  # the UID of the sender's router process
    base: int
    version: int
    clock: float  # its Unix time
    changed: Fields = MappingProxyType({})
    removed: tuple[str, ...] = ()


class PackedUpdate(NamedTuple):
    """An update whose fields are still undecoded and unchecked in `message`."""

    incarnation: int
    base: int
    version: int
    clock: float
    message: bytes
    weight: int  # at least the number of fields
    earlier: tuple[bytes, ...] = ()  # a relayed full state consists of these messages, followed by `message`


class StateRequest(NamedTuple):
    """Requests the receiver's full state, or all states newer than `versions` (origin, incarnation, number)."""

    versions: tuple[tuple[int, int, int], ...] | None = None


class Echo(NamedTuple):
    """Requests an `EchoReply` with the same number.

    `rtt` is the round-trip time that the sender last measured, in seconds, or 0.
    """

    number: int
    rtt: float = 0.0


class EchoReply(NamedTuple):
    """The reply to an `Echo`."""

    number: int
    clock: float  # the sender's Unix time


class MonitorQuery(NamedTuple):
    """A query to one node. The form of its `arguments` and of its answer depend on its `kind`."""

    number: int
    kind: str
    arguments: Mapping[str, Any]


class Reply(NamedTuple):
    """The answer to the query with this number."""

    number: int
    clock: float
    answer: Any


AnyUpdate = StateUpdate | PackedUpdate
Message = StateUpdate | StateRequest | Echo | EchoReply | MonitorQuery | Reply


def encode(message: Message) -> bytes:
    """Encode a message for the channel."""
    match message:
        case StateUpdate():
            body: dict[str, Any] = {"run": message.incarnation, "base": message.base, "version": message.version}
            body["clock"] = round(float(message.clock), 3)
            if message.changed:
                body["changed"] = message.changed
            if message.removed:
                body["gone"] = message.removed
        case StateRequest():
            body = {"want": 1}
            if message.versions is not None:
                body["versions"] = message.versions
        case Echo():
            body = {"echo": message.number, "trip": round(message.rtt, 6)}
        case EchoReply():
            body = {"back": message.number, "clock": round(message.clock, 6)}
        case MonitorQuery():
            body = {"ask": message.number, "what": message.kind, "with": message.arguments}
        case Reply():
            body = {"reply": message.number, "clock": round(message.clock, 6), "answer": message.answer}
    return _FORMAT + zlib.compress(_encode_json(body))


def _encode_json(value: Any) -> bytes:
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode("utf-8", "replace")


def fit_answer(answer: Any) -> Any:
    """Truncate an answer so that it fits into a message. A list loses its first rows, which are the oldest."""
    room = _MAX_BYTES - _REPLY_HEADER_BYTES
    if not isinstance(answer, list) or len(_encode_json(answer)) <= room:
        return answer
    sizes = accumulate(len(_encode_json(row)) + 1 for row in reversed(answer))
    return answer[len(answer) - sum(size <= room for size in sizes) :]


def measure_fields(fields: Fields, keys: Iterable[str]) -> int:
    """The bytes of memory that the fields with these keys take, assuming that none is interned."""
    present = [key for key in keys if key in fields]
    # Most links of a node have equal values.
    values = Counter(fields[key] for key in present)
    value_bytes = sum(count * sum(map(getsizeof, value), getsizeof(value)) for value, count in values.items())
    return _SLOT_BYTES * len(present) + sum(map(getsizeof, present)) + value_bytes


def decode(message: bytes) -> Message | None:
    """Decode and validate a peer's message. Returns None if it is malformed or of an unknown kind."""
    try:
        return _read_message(json.loads(_decompress_body(message), parse_constant=_reject_constant))
    except ValueError, KeyError, TypeError, AttributeError, RecursionError:
        return None


def peek_update(message: bytes) -> PackedUpdate | None:
    """Read only the header of an update with changes, as `encode` writes it. Returns None for any other message."""
    text = _decompress_body(message)
    header = _HEADER.match(text)
    if header is None:
        return None
    weight = max(text.count(b"["), max(len(text), len(message)) // _TYPICAL_FIELD_BYTES)
    return PackedUpdate(int(header[1]), int(header[2]), int(header[3]), float(header[4]), message, weight)


def _decompress_body(message: bytes) -> bytes:
    """The JSON text of a message, or nothing if the message has another format or is too long."""
    if message[:1] != _FORMAT:
        return b""
    stream = zlib.decompressobj()
    try:
        text = stream.decompress(message[1:], _MAX_BYTES)
    except zlib.error:
        return b""
    return text if stream.eof else b""


def _reject_constant(constant: str) -> NoReturn:
    raise ValueError(f"{constant} is not a number")


def _read_message(body: Any) -> Message:
    if "run" in body:
        if len(body.get("changed", ())) + len(body.get("gone", ())) > _MAX_FIELDS:
            raise ValueError("too many fields")
        removed = tuple(map(_read_key, body.get("gone", ())))
        changed = dict(_read_field(key, value) for key, value in body.get("changed", {}).items())
        incarnation, base, version = (_read_number(body[name]) for name in ("run", "base", "version"))
        return StateUpdate(incarnation, base, version, read_seconds(body["clock"]), changed, removed)
    if "want" in body:
        if "versions" not in body:
            return StateRequest()
        if len(body["versions"]) > LIMITS.peers:
            raise ValueError("too many versions")
        read = _read_number
        return StateRequest(tuple((read(origin), read(uid), read(number)) for origin, uid, number in body["versions"]))
    if "echo" in body:
        return Echo(_read_number(body["echo"]), read_seconds(body.get("trip", 0)))
    if "back" in body:
        return EchoReply(_read_number(body["back"]), read_seconds(body["clock"]))
    if "ask" in body:
        if not isinstance(body["with"], dict):
            raise ValueError("the arguments are not an object")
        return MonitorQuery(_read_number(body["ask"]), _read_key(body["what"]), body["with"])
    return Reply(_read_number(body["reply"]), read_seconds(body["clock"]), body["answer"])


class _UncachedError(Exception):
    """A field is too large to intern, or had to be escaped. Raising keeps it out of the cache."""


@lru_cache(maxsize=32768)
def _intern_field(items: tuple[Any, ...], *kinds: type) -> FieldValue:
    """Validate a field, and return one shared object for equal fields. Raises ValueError or _UncachedError.

    Interning saves time and memory, because the nodes of a large mesh report mostly the same values. The `kinds` are
    part of the cache key, because 1, 1.0 and True compare equal.
    """
    value = tuple(map(_read_scalar, items))
    if sum(map(getsizeof, value)) > _MAX_INTERNED_BYTES or value != items:
        raise _UncachedError
    return items


def limit_interned_fields(nodes: int) -> None:
    """Forget the interned fields if they are too many for a mesh of this size; most are then outdated statistics."""
    if _intern_field.cache_info().currsize > nodes * _INTERNED_PER_NODE:
        _intern_field.cache_clear()


def _read_field(key: Any, value: Any) -> tuple[str, FieldValue]:
    name = _read_key(key)
    if not isinstance(value, list) or len(value) > _MAX_ITEMS:
        raise ValueError("not a field")
    if not name.startswith(_NODE_SPECIFIC):
        try:
            return cast(str, _intern_field((name,))[0]), _intern_field(tuple(value), *map(type, value))
        except _UncachedError:
            pass
    return name, tuple(map(_read_scalar, value))


def _read_key(key: Any) -> str:
    if not isinstance(key, str) or len(key) > _MAX_KEY:
        raise ValueError("not the key of a field")
    return sanitise_text(key, _MAX_KEY)


def _read_number(number: Any) -> int:
    if type(number) is not int or not 0 <= number < 1 << 64:
        raise ValueError("not an unsigned 64-bit integer")
    return number


def read_seconds(number: Any) -> float:
    """Validate a time in seconds that a peer sent. Raises ValueError."""
    if type(number) not in (int, float) or not 0 <= number < MAX_SECONDS:
        raise ValueError("not a time")
    return float(number)


def read_text(item: Any) -> str:
    """Convert a value in a peer's answer to a string that is safe to display."""
    try:
        return sanitise_text(str(item), _MAX_ANSWER_TEXT)
    except RecursionError:
        return ""


def _read_scalar(item: Any) -> Scalar:
    if isinstance(item, str) and len(item) <= _MAX_TEXT:
        return sanitise_text(item, _MAX_TEXT)
    if item is None or (isinstance(item, int | float) and abs(item) < _MAX_NUMBER):
        return item
    raise ValueError("not a value")


def truncate_text(text: str) -> str:
    """Truncate a string to the length limit of a field."""
    return text if len(text) <= _MAX_TEXT else text[: _MAX_TEXT - 1] + "…"
