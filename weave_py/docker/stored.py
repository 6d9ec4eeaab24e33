"""Reads what the previous router has stored about each of Docker's containers."""

import json
import logging
from collections.abc import Callable
from typing import Any, TypeVar

from weave_py.docker.interfaces import FlagStore

T = TypeVar("T")


def load_rows(store: FlagStore, name: str, parse: Callable[[Any], T], log: logging.Logger) -> dict[str, T]:
    """Load a flag with a row for each container ID. A damaged one counts as empty. Raises StoreError."""
    try:
        return {ident: parse(row) for ident, row in json.loads(store.flag(name) or "{}").items()}
    except (ValueError, TypeError, AttributeError, RecursionError) as error:
        log.warning("the state file's entry %r is damaged, and is rebuilt from Docker's containers: %s", name, error)
        return {}
