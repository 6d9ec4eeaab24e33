"""Chooses the packet path: the C extension if it was built and loads, else Python.

WEAVE_SLEEVE=python selects Python; WEAVE_SLEEVE=native fails without the C extension. Only the chosen one is imported.
"""

import asyncio
import contextlib
import logging
import os
from importlib import import_module

from mesh.base.names import PeerName
from sleeve.path import PacketPath

VARIABLE = "WEAVE_SLEEVE"


def preload_packet_path() -> None:
    """Import what `open_packet_path` will need, so that a takeover does not wait for it."""
    if os.environ.get(VARIABLE) != "python":
        with contextlib.suppress(ImportError):
            import_module("sleeve.native")
            return
    import_module("sleeve.python_path")


def open_packet_path(
    loop: asyncio.AbstractEventLoop, ourself: PeerName, host: str, port: int, log: logging.Logger
) -> PacketPath:
    """The packet path, bound to its port. Raises OSError if that is taken, ValueError for another WEAVE_SLEEVE."""
    requested = os.environ.get(VARIABLE, "")
    if requested not in ("", "native", "python"):
        raise ValueError(f"{VARIABLE}={requested}: expected 'native' or 'python'")
    if requested != "python":
        try:
            from sleeve.native import NativePath
        except ImportError as error:
            if requested:
                raise ValueError(f"{VARIABLE}=native: the C extension cannot be loaded: {error}") from error
            log.warning("sleeve runs in plain Python, which is slow: its C extension cannot be loaded (%s)", error)
        else:
            return NativePath(loop, ourself, host, port)
    from sleeve.python_path import PythonPath

    return PythonPath(loop, ourself, host, port)
