"""Names the Secrets that hold the mesh's password, and how a router's passwords can relate to them. Sans-IO."""

import re
from enum import StrEnum
from typing import NamedTuple

_DEFAULT_KEY = "weave-passwd"
_REFERENCE = re.compile(r"([a-z0-9][a-z0-9.-]*)(?:/([\w.-]+))?", re.ASCII)


class SecretKey(NamedTuple):
    """One key of a Secret."""

    name: str
    key: str

    def __str__(self) -> str:
        return self.name if self.key == _DEFAULT_KEY else f"{self.name}/{self.key}"

    @classmethod
    def parse(cls, text: str) -> SecretKey:
        """Parse NAME or NAME/KEY. Raises ValueError."""
        match = _REFERENCE.fullmatch(text.strip())
        if match is None:
            raise ValueError(f"{text!r} does not name a Secret: expected NAME or NAME/KEY, such as weave-passwd")
        return cls(match[1], match[2] or _DEFAULT_KEY)


# The routers fill this Secret themselves, and use it unless the operator's has a password.
MESH_SECRET = SecretKey("weave-mesh", _DEFAULT_KEY)


class SecretState(StrEnum):
    """The report's `Cluster.Secret.State`."""

    UNUSED = "unused"  # the Secret is not read yet, or never had a password
    IN_USE = "in use"
    ROTATING = "rotating"  # older passwords are still accepted
    ENCRYPTING = "encrypting"  # unencrypted connections are still accepted
    STALE = "stale"  # `weave password rotate` has replaced the Secret's password
    MISSING = "missing"  # the Secret was deleted or emptied
    FORBIDDEN = "forbidden"
    NOT_STORED = "not stored"
