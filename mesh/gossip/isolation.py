"""Keeps an unexpected error in one gossip channel from affecting the other channels and the connections."""

import contextlib
import logging
from collections.abc import Iterator

from mesh.base.errors import MeshError
from mesh.base.interfaces import GossipError


@contextlib.contextmanager
def isolate_channel(name: str, log: logging.Logger, *, receiving: bool = False) -> Iterator[None]:
    """Log an exception with its traceback, which the daemon counts, and continue after the block.

    While `receiving`, the errors that reject a peer's message are raised, since they must end its connection.
    """
    try:
        yield
    except Exception as error:
        if receiving and isinstance(error, GossipError | MeshError):
            raise
        log.exception("gossip channel %s failed", name)
