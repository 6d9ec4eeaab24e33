"""The versions of replicated state. Source: docs/protocol/extensions.md, "Replication"."""

import struct
from typing import NamedTuple

from mesh.base.names import PeerName

VERSION = struct.Struct(">QQI")


class Version(NamedTuple):
    """A state of an origin: the UID of its incarnation, and the number of changes in that incarnation."""

    origin: PeerName
    incarnation: int
    number: int

    def pack(self) -> bytes:
        return VERSION.pack(*self)
