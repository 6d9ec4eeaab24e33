"""Decodes the engine's event stream and its list of containers, in linear time and constant memory. Sans-IO.

Both contain all labels of a container, whose size the author of its image controls. Neither is therefore parsed as a
whole. Source: the Docker Engine API, `GET /events` and `GET /containers/json`.
"""

import json
import re
from typing import NamedTuple

# A longer event is truncated to this size, which only cuts off labels.
_EVENT_HEAD_BYTES = 1 << 14
# These patterns cannot occur inside a JSON string, where quotation marks are escaped.
_ATTRIBUTES = re.compile(rb', ?"Attributes":')
_IDENTIFIER = re.compile(rb'[{,] ?"Id": ?"([0-9a-f]{64})"')
_IDENTIFIER_BYTES = 80


class EngineEvent(NamedTuple):
    """An engine event."""

    kind: str = ""  # `container` or `network`; empty if it was unreadable
    action: str = ""
    container: str = ""  # may be empty
    signal: str = ""  # the signal's number, for the action `kill`


class EventDecoder:
    """Splits the stream into events, one for each line."""

    def __init__(self) -> None:
        self._head = bytearray()

    def feed(self, chunk: bytes) -> list[EngineEvent]:
        """Return the events that end in this chunk. Never raises."""
        events = []
        *ends, rest = chunk.split(b"\n")
        for end in ends:
            self._append_truncated(end)
            if self._head.strip():
                events.append(_decode_event(bytes(self._head)))
            self._head.clear()
        self._append_truncated(rest)
        return events

    def _append_truncated(self, part: bytes) -> None:
        self._head += part[: _EVENT_HEAD_BYTES - len(self._head)]


def _decode_event(line: bytes) -> EngineEvent:
    if len(line) == _EVENT_HEAD_BYTES and (attributes := _ATTRIBUTES.search(line)):
        line = line[: attributes.start()] + b"}}"
    try:
        document = json.loads(line)
        kind, actor = document["Type"], document["Actor"]
        container = actor["Attributes"].get("container", "") if kind == "network" else actor["ID"]
        signal = actor.get("Attributes", {}).get("signal", "") if document["Action"] == "kill" else ""
        event = EngineEvent(kind, document["Action"], container, signal)
    except ValueError, RecursionError, LookupError, TypeError, AttributeError:
        return EngineEvent()
    return event if all(isinstance(text, str) and text.isascii() for text in event) else EngineEvent()


class ContainerListDecoder:
    """Collects the container IDs in a list of containers.

    A label named `Id` can add a false ID for each container, which is harmless because the caller inspects every ID.
    """

    def __init__(self) -> None:
        self._identifiers: dict[str, None] = {}
        self._tail = b""

    @property
    def identifiers(self) -> list[str]:
        """The IDs so far, in the order of the list."""
        return list(self._identifiers)

    def feed(self, chunk: bytes) -> None:
        """Scan the next chunk of the list. Never raises."""
        text = self._tail + chunk
        self._identifiers.update((match.decode(), None) for match in _IDENTIFIER.findall(text))
        self._tail = text[-_IDENTIFIER_BYTES:]
