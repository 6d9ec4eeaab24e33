"""Releases on disk: a directory with one file for each interface of a container.

The plugin writes one if no router answers. The router writes one before it answers a DEL, so that the next router can
complete it after a crash. A file gets its final name when it is complete.
"""

import contextlib
import os
from pathlib import Path

from linux.files import make_private, open_private
from weave_py.cni.wire import MAX_REQUEST, Request, WireError, decode_request, encode_request, spool_name

# The directory, beside the router's state file.
DIRECTORY = "cni"
_NAME_DIGITS = 16
_DIGITS = frozenset("0123456789abcdef")


class Spool:
    """The directory, which is made for the first release."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def keep(self, request: Request) -> str:
        """Store a release; returns its name. Raises OSError."""
        name = name_of(request)
        self._directory.mkdir(mode=0o700, exist_ok=True)
        temporary = self._directory / f".{os.getpid()}-{name}"
        try:
            # No fsync, since the runtime waits. After a power failure the pod is gone, and GC frees its address.
            with open(temporary, "wb", opener=open_private) as file:
                file.write(encode_request(request))
            temporary.rename(self._directory / name)
        except OSError:
            temporary.unlink(missing_ok=True)
            raise
        return name

    def waiting(self) -> list[str]:
        """The names of the stored releases. Raises OSError."""
        try:
            found = os.listdir(self._directory)
        except FileNotFoundError:
            return []
        return sorted(name for name in found if len(name) == _NAME_DIGITS and _DIGITS.issuperset(name))

    def has(self, name: str) -> bool:
        """Whether this release is stored."""
        return (self._directory / name).exists()

    def read(self, name: str) -> Request:
        """Read a stored release. Raises OSError, and WireError if the file is malformed."""
        make_private(self._directory / name)
        with (self._directory / name).open("rb") as file:
            data = file.read(MAX_REQUEST + 1)
        request = decode_request(data)
        if name_of(request) != name:
            raise WireError("its content does not match its name")
        return request

    def remove(self, name: str) -> None:
        """Remove a release that is complete, or impossible. Raises OSError."""
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._directory / name)

    def clear(self) -> None:
        """Remove all releases, and the directory if it is empty."""
        with contextlib.suppress(OSError):
            for name in self.waiting():
                self.remove(name)
            self._directory.rmdir()


def name_of(request: Request) -> str:
    """The name of the file for a request."""
    return spool_name(request.role, request.variable("CONTAINERID"), request.variable("IFNAME"))
