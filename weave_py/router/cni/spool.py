"""The spool: pending releases (DEL requests) on disk, one file for each interface of a container.

The shim writes a file if no router responds. The router writes one before it acknowledges a DEL, so that the next
router can complete the release after a crash. Files are renamed into place when they are complete.
"""

import contextlib
import os
from pathlib import Path

from linux.files import make_private, open_private
from weave_py.router.cni import wire

# The name of the directory, which is next to the router's state file.
DIRECTORY = "cni"
# With the path of the router's socket, the path of the link to that directory.
LINK_SUFFIX = ".spool"
_NAME_DIGITS = 16
_HEX_DIGITS = frozenset("0123456789abcdef")


class Spool:
    """The spool directory, which is created when it is first needed."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def publish(self, link: Path) -> None:
        """Create a symbolic link by which the shim finds this directory. Raises OSError."""
        self._directory.mkdir(mode=0o700, exist_ok=True)
        link.symlink_to(self._directory.resolve())

    def store(self, request: wire.ShimRequest) -> None:
        """Store a release. Raises OSError."""
        name = derive_file_name(request)
        self._directory.mkdir(mode=0o700, exist_ok=True)
        temporary = self._directory / f".{os.getpid()}-{name}"
        try:
            # No fsync, because the runtime is waiting. After a power failure the pod is gone, and GC frees its address.
            with open(temporary, "wb", opener=open_private) as file:
                file.write(wire.encode_request(request))
            temporary.rename(self._directory / name)
        except OSError:
            temporary.unlink(missing_ok=True)
            raise

    def list_names(self) -> list[str]:
        """List the file names of the stored releases. Raises OSError."""
        try:
            names = os.listdir(self._directory)
        except FileNotFoundError:
            return []
        return sorted(name for name in names if len(name) == _NAME_DIGITS and _HEX_DIGITS.issuperset(name))

    def contains(self, name: str) -> bool:
        """Return whether a release is stored. This is quick enough for the event loop."""
        return os.path.lexists(self._directory / name)

    def read(self, name: str) -> wire.ShimRequest:
        """Read a stored release. Raises OSError, and ShimProtocolError if the file is malformed."""
        make_private(self._directory / name)
        with (self._directory / name).open("rb") as file:
            content = file.read(wire.MAX_REQUEST_BYTES + 1)
        request = wire.decode_request(content)
        if derive_file_name(request) != name:
            raise wire.ShimProtocolError("its content does not match its name")
        return request

    def remove(self, name: str) -> None:
        """Remove a release that is complete or unreadable. Raises OSError."""
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._directory / name)

    def clear(self) -> None:
        """Remove all releases, and the directory if it is empty."""
        with contextlib.suppress(OSError):
            for name in self.list_names():
                self.remove(name)
            self._directory.rmdir()


def derive_file_name(request: wire.ShimRequest) -> str:
    """Return the name of a request's file in the spool."""
    return wire.hash_spool_name(request.role, request.getenv("CONTAINERID"), request.getenv("IFNAME"))
