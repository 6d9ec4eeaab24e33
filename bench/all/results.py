"""Keeps the result of each part on disk, so that an interrupted run resumes."""

import hashlib
import json
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from bench.all.parts import Part
from bench.tables import Table, decode_tables


class Origin(NamedTuple):
    """What all results of a run have in common. `machine` is the description for readers."""

    commit: str
    machine: str
    host: str
    kernel: str


class Result(NamedTuple):
    """The tables of a part, the day on which it ran (ISO 8601), and its duration."""

    tables: Sequence[Table]
    date: str
    seconds: float


class SavedResults:
    """The results in a directory. One is found only for the origin and the arguments with which it was measured."""

    def __init__(self, directory: Path, origin: Origin) -> None:
        self._directory = directory
        self._origin = origin

    def load(self, part: Part) -> Result | None:
        try:
            tables, date, seconds = json.loads(self._find_path(part).read_text())
        except FileNotFoundError, ValueError:
            # An interruption may have cut the file short.
            return None
        return Result(decode_tables(tables), date, seconds)

    def save(self, part: Part, result: Result) -> None:
        self._directory.mkdir(parents=True, exist_ok=True)
        self._find_path(part).write_text(json.dumps(result))

    def discard(self, part: Part) -> None:
        self._find_path(part).unlink(missing_ok=True)

    def _find_path(self, part: Part) -> Path:
        digest = hashlib.sha256(json.dumps([self._origin, part.command, part.regions]).encode()).hexdigest()
        return self._directory / f"{part.name}-{digest[:16]}.json"
