"""Chooses the packet path: the C extension if it was built and loads, else Python.

WEAVE_SLEEVE=python selects Python; WEAVE_SLEEVE=native fails without the C extension.
"""

import asyncio
import logging
import os

from mesh.base.names import PeerName
from sleeve.path import PacketPath
from sleeve.python_path import PythonPath

VARIABLE = "WEAVE_SLEEVE"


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
    return PythonPath(loop, ourself, host, port)
