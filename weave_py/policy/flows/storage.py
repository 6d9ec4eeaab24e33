"""Stores a node's history in a file: lines of JSON, compressed with gzip, whose checksum reveals damage.

The file also has the last readings of the kernel's counters, so that the next process counts no packet twice.

    first line   `format`, `version`, and the fields of `Coverage`
    `flows`      a table (`wire`), with the records in the order of their creation
    `counters`   a set's name, and its `readings`: for each key in hexadecimal, the packets * 2**34 + the Unix time of
                 its expiry. For a chain, the empty key has its count of overflows.

tests/vectors/npc/flows-history-1.jsonl is an example. A file that is damaged or has another version is renamed.
Source: docs/protocol/flows.md, "Table".
"""

import contextlib
import gzip
import io
import json
import time
import zlib
from collections.abc import Iterable, Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any

from linux.files import write_atomically
from weave_py.policy.flows import wire
from weave_py.policy.flows.counters import Baselines
from weave_py.policy.flows.history import Coverage, FlowHistory
from weave_py.policy.flows.records import FlowRecord
from weave_py.policy.state_files import choose_file_mode

_FORMAT, _VERSION = "weave-npc flows", 1
_MAX_LINE_BYTES = 16 << 20
_COMPRESSION_LEVEL = 1


class UnreadableHistoryError(Exception):
    """The file is damaged or of a later release, and has been renamed."""


def save_history(path: Path, coverage: Coverage, records: Iterable[FlowRecord], baselines: Baselines) -> None:
    """Replace the file atomically. Raises OSError."""
    content = io.BytesIO()
    with gzip.GzipFile(fileobj=content, mode="wb", compresslevel=_COMPRESSION_LEVEL) as file:
        for line in _list_lines(coverage, records, baselines):
            file.write(json.dumps(line, separators=(",", ":")).encode() + b"\n")
    write_atomically(path, content.getvalue(), choose_file_mode())


def _list_lines(coverage: Coverage, records: Iterable[FlowRecord], baselines: Baselines) -> Iterator[object]:
    yield {"format": _FORMAT, "version": _VERSION, **asdict(coverage)}
    yield from map(wire.encode_table, wire.split_pages(records))
    for name, readings in baselines.items():
        yield {"counters": name, "readings": {key.hex(): reading for key, reading in readings.items()}}


def load_history(path: Path) -> tuple[FlowHistory, Baselines] | None:
    """Returns None without a file. Raises UnreadableHistoryError, and OSError if the file cannot be opened."""
    try:
        compressed = path.open("rb")
    except FileNotFoundError:
        return None
    try:
        with compressed, gzip.GzipFile(fileobj=compressed) as file:
            return _parse_lines(map(json.loads, iter(lambda: file.readline(_MAX_LINE_BYTES), b"")))
    except (OSError, EOFError, zlib.error, ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        aside = path.with_name(f"{path.name}.unreadable")
        with contextlib.suppress(OSError):
            path.replace(aside)
        raise UnreadableHistoryError(f"{path} is unreadable and was renamed to {aside.name}: {error}") from error


def _parse_lines(lines: Iterator[Any]) -> tuple[FlowHistory, Baselines]:
    header: Any = next(lines, {})
    if header.get("format") != _FORMAT:
        raise wire.FormatError("it is no history of flows")
    if header["version"] != _VERSION:
        raise wire.FormatError(f"it has version {header['version']!r:.20}, and this release reads {_VERSION}")
    times = (wire.read_seconds(header[field]) for field in ("since", "allowed_lost", "denied_lost"))
    history = FlowHistory(Coverage(*times))
    # Release 0.2.0 did not write this field, and missed the flows that conntrack does not track.
    history.coverage.older_release_until = wire.read_seconds(header.get("older_release_until", time.time()))
    baselines: Baselines = {}
    for line in lines:
        if "counters" in line:
            readings = line["readings"].items()
            baselines[line["counters"]] = {bytes.fromhex(key): wire.read_number(n, 2**128) for key, n in readings}
        else:
            for record in wire.decode_table(line):
                history.add(record)
    return history, baselines
