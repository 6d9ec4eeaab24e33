"""Chooses the packet path: the native core if it was built and works, else plain Python.

WEAVE_SLEEVE=python selects plain Python; WEAVE_SLEEVE=native fails without the core.
"""

import asyncio
import logging
import os

from mesh.base.names import PeerName
from sleeve.path import PacketPath, PlainPath

VARIABLE = "WEAVE_SLEEVE"


def packet_path(
    loop: asyncio.AbstractEventLoop, ourself: PeerName, host: str, port: int, log: logging.Logger
) -> PacketPath:
    """The packet path, bound to its port. Raises OSError if that is taken, ValueError for another WEAVE_SLEEVE."""
    wanted = os.environ.get(VARIABLE, "")
    if wanted not in ("", "native", "python"):
        raise ValueError(f"{VARIABLE}={wanted}: there are native and python")
    if wanted != "python":
        try:
            from sleeve.native import NativePath
        except ImportError as error:
            if wanted:
                raise ValueError(f"{VARIABLE}=native: the core cannot be loaded: {error}") from error
            log.warning("sleeve runs in plain Python, which is slow: its core cannot be loaded (%s)", error)
        else:
            return NativePath(loop, ourself, host, port)
    return PlainPath(loop, ourself, host, port)
