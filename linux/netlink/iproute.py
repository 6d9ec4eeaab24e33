"""Imports pyroute2 only when something must be created or changed, and turns its errors into OSError.

The import takes 0.15 s of CPU time and 10 MB. A router that finds its devices in place does without it.
"""

import os
from collections.abc import Callable
from functools import wraps
from typing import Any


class IPRoute:
    """A session of pyroute2's IPRoute, with all its methods."""

    def __init__(self) -> None:
        from pyroute2 import IPRoute as Session

        self._session = Session()

    def __enter__(self) -> "IPRoute":
        return self

    def __exit__(self, *error: object) -> None:
        self._session.close()

    def __getattr__(self, name: str) -> Callable[..., Any]:
        from pyroute2.netlink.exceptions import NetlinkDumpInterrupted, NetlinkError

        method = getattr(self._session, name)

        @wraps(method)
        def call(*arguments: Any, **options: Any) -> Any:
            try:
                return method(*arguments, **options)
            except NetlinkDumpInterrupted:
                # The caller repeats the listing.
                raise
            except NetlinkError as error:
                raise OSError(error.code, os.strerror(error.code)) from error

        return call
