"""Messages of the channel `view`: a byte with the format, then a compressed JSON object. Pure functions.

A node's state is a map of small parts. `News` contains the parts that changed since an earlier version, which keeps
messages small. A receiver notices missing news by the version. Source: docs/protocol/extensions.md, "View".
"""

import json
import re
import zlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import accumulate, chain
from sys import getsizeof
from typing import Any, NoReturn, cast

from mesh.base.config import LIMITS
from mesh.base.text import legible

CHANNEL = "view"
_FORMAT = b"\x01"
# The size limit of a message; a node with a thousand links and pods needs far less.
_MAX_BYTES = 1 << 20
_MAX_PARTS, _MAX_KEY, _MAX_TEXT, _MAX_ITEMS = 8000, 100, 400, 16
_MAX_NUMBER = 1 << 63
MAX_SECONDS = 1e11
# Parts that no two nodes have in common: to share them would only keep those of pods that are gone.
_OF_ONE_NODE = ("pod:", "called:", "space")
_HEAD = re.compile(rb'{"run":(\d{1,20}),"base":(\d{1,18}),"version":(\d{1,18}),"clock":(\d{1,11}\.\d{1,9}),')
_USUAL_PART_BYTES = 100
# The memory of a part's slot in its map, and the most that a cached part may take.
_SLOT_BYTES, _MAX_SHARED_BYTES = 40, 640
# The limit of a text in an answer. An event has two parts in JSON, and may quote one.
_MAX_ANSWER_TEXT = 4096
# Room for the other members of a reply.
_REPLY_HEAD_BYTES = 100

Scalar = str | int | float | bool | None
Value = tuple[Scalar, ...]
Parts = Mapping[str, Value]


@dataclass(frozen=True, slots=True)
class News:
    """Parts of the sender's state that changed after version `base`; the whole state if `base` is 0.

    `run` identifies this run of the node. `clock` is its time in seconds since the epoch.
    """

    run: int
    base: int
    version: int
    clock: float
    changed: Parts = field(default_factory=dict)
    gone: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class PackedNews:
    """`News` whose parts are still in `message`, unchecked. `weight`: at least their number.

    In a whole state that is passed on, `message` follows the messages `earlier`.
    """

    run: int
    base: int
    version: int
    clock: float
    message: bytes
    weight: int
    earlier: tuple[bytes, ...] = ()


@dataclass(frozen=True, slots=True)
class Want:
    """Requests the receiver's whole state; with `versions` (origin, run, number) all states that are newer."""

    versions: tuple[tuple[int, int, int], ...] | None = None


@dataclass(frozen=True, slots=True)
class Echo:
    """Asks for an `EchoReply` with the same number.

    `trip`: the round-trip time that the sender measured last, in seconds, 0 if none; None from older releases, which
    do not tell it.
    """

    number: int
    trip: float | None = None


@dataclass(frozen=True, slots=True)
class EchoReply:
    """`clock` is the sender's time in seconds since the epoch."""

    number: int
    clock: float


@dataclass(frozen=True, slots=True)
class Ask:
    """A query: `what` names it, `arguments` depend on it. Each query has its own form of answer."""

    number: int
    what: str
    arguments: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Reply:
    """The answer to the query with this number."""

    number: int
    clock: float
    answer: Any


AnyNews = News | PackedNews
Message = News | Want | Echo | EchoReply | Ask | Reply


def encode(message: Message) -> bytes:
    """The message as octets."""
    match message:
        case News():
            body: dict[str, Any] = {"run": message.run, "base": message.base, "version": message.version}
            body["clock"] = round(float(message.clock), 3)
            if message.changed:
                body["changed"] = message.changed
            if message.gone:
                body["gone"] = message.gone
        case Want():
            body = {"want": 1}
            if message.versions is not None:
                body["versions"] = message.versions
        case Echo():
            body = {"echo": message.number}
            if message.trip is not None:
                body["trip"] = round(message.trip, 6)
        case EchoReply():
            body = {"back": message.number, "clock": round(message.clock, 6)}
        case Ask():
            body = {"ask": message.number, "what": message.what, "with": message.arguments}
        case Reply():
            body = {"reply": message.number, "clock": round(message.clock, 6), "answer": message.answer}
    return _FORMAT + zlib.compress(_encode_json(body))


def _encode_json(value: Any) -> bytes:
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode("utf-8", "replace")


def fit_answer(answer: Any) -> Any:
    """An answer that fits into a message: a list loses its first rows, which are the oldest."""
    room = _MAX_BYTES - _REPLY_HEAD_BYTES
    if not isinstance(answer, list) or len(_encode_json(answer)) <= room:
        return answer
    sizes = accumulate(len(_encode_json(row)) + 1 for row in reversed(answer))
    return answer[len(answer) - sum(size <= room for size in sizes) :]


def measure_parts(parts: Parts, keys: Iterable[str]) -> int:
    """The bytes of memory that these parts take, if they exist and share nothing with others."""
    present = [key for key in keys if key in parts]
    values = [parts[key] for key in present]
    return _SLOT_BYTES * len(present) + sum(map(getsizeof, chain(present, values, *values)))


def decode(message: bytes) -> Message | None:
    """A peer's message; None if its form is unknown."""
    try:
        return _read(json.loads(_unpacked(message), parse_constant=_refuse))
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        return None


def skim(message: bytes) -> PackedNews | None:
    """Read only the head of news with changes, as `encode` writes them; None for all other messages."""
    text = _unpacked(message)
    head = _HEAD.match(text)
    if head is None:
        return None
    weight = max(text.count(b"["), max(len(text), len(message)) // _USUAL_PART_BYTES)
    return PackedNews(int(head[1]), int(head[2]), int(head[3]), float(head[4]), message, weight)


def _unpacked(message: bytes) -> bytes:
    """A message's JSON; empty if it has another format or is too long."""
    if message[:1] != _FORMAT:
        return b""
    stream = zlib.decompressobj()
    try:
        text = stream.decompress(message[1:], _MAX_BYTES)
    except zlib.error:
        return b""
    return text if stream.eof else b""


def _refuse(word: str) -> NoReturn:
    raise ValueError(f"{word} is no number")


def _read(body: Any) -> Message:
    if "run" in body:
        if len(body.get("changed", ())) + len(body.get("gone", ())) > _MAX_PARTS:
            raise ValueError("too many parts")
        gone = tuple(map(_key, body.get("gone", ())))
        changed = dict(_part(key, value) for key, value in body.get("changed", {}).items())
        run, base, version = (_number(body[name]) for name in ("run", "base", "version"))
        return News(run, base, version, read_seconds(body["clock"]), changed, gone)
    if "want" in body:
        if "versions" not in body:
            return Want()
        if len(body["versions"]) > LIMITS.peers:
            raise ValueError("too many versions")
        return Want(tuple((_number(origin), _number(run), _number(number)) for origin, run, number in body["versions"]))
    if "echo" in body:
        return Echo(_number(body["echo"]), read_seconds(body["trip"]) if "trip" in body else None)
    if "back" in body:
        return EchoReply(_number(body["back"]), read_seconds(body["clock"]))
    if "ask" in body:
        if not isinstance(body["with"], dict):
            raise ValueError("arguments are an object")
        return Ask(_number(body["ask"]), _key(body["what"]), body["with"])
    return Reply(_number(body["reply"]), read_seconds(body["clock"]), body["answer"])


class _UncachedError(Exception):
    """A part is large, or had to be escaped. The cache does not store the result of a call that raises."""


@lru_cache(maxsize=32768)
def _shared(items: tuple[Any, ...], *kinds: type) -> Value:
    """Check a part, and return the same object for equal ones. Raises ValueError, and _UncachedError.

    This saves time and memory: in a large mesh, every node reports mostly the same. The types belong to the key,
    because 1, 1.0 and true are equal.
    """
    value = tuple(map(_scalar, items))
    if sum(map(getsizeof, value)) > _MAX_SHARED_BYTES or value != items:
        raise _UncachedError
    return items


def _part(key: Any, value: Any) -> tuple[str, Value]:
    name = _key(key)
    if not isinstance(value, list) or len(value) > _MAX_ITEMS:
        raise ValueError("not a part")
    if not name.startswith(_OF_ONE_NODE):
        try:
            return cast(str, _shared((name,))[0]), _shared(tuple(value), *map(type, value))
        except _UncachedError:
            pass
    return name, tuple(map(_scalar, value))


def _key(key: Any) -> str:
    if not isinstance(key, str) or len(key) > _MAX_KEY:
        raise ValueError("not the name of a part")
    return legible(key, _MAX_KEY)


def _number(number: Any) -> int:
    if type(number) is not int or not 0 <= number < 1 << 64:
        raise ValueError("not a number that belongs there")
    return number


def read_seconds(number: Any) -> float:
    """A peer's time in seconds since the epoch. Raises ValueError."""
    if type(number) not in (int, float) or not 0 <= number < MAX_SECONDS:
        raise ValueError("not a time")
    return float(number)


def read_text(item: Any) -> str:
    """A value in a peer's answer, as a text that is safe to show."""
    try:
        return legible(str(item), _MAX_ANSWER_TEXT)
    except RecursionError:
        return ""


def _scalar(item: Any) -> Scalar:
    if isinstance(item, str) and len(item) <= _MAX_TEXT:
        return legible(item, _MAX_TEXT)
    if item is None or (isinstance(item, int | float) and abs(item) < _MAX_NUMBER):
        return item
    raise ValueError("not a value")


def fitting(text: str) -> str:
    """A text cut to the greatest length in a part."""
    return text if len(text) <= _MAX_TEXT else text[: _MAX_TEXT - 1] + "…"
