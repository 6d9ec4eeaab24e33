"""A router's list of passwords: it prefers the first, and accepts all."""

from collections.abc import Sequence

MAX_PASSWORDS = 8
# In the list of a router that had no password until now: it still accepts unencrypted connections. It is never sent.
NO_PASSWORD = b""


def prefer_password(password: bytes, passwords: Sequence[bytes]) -> tuple[bytes, ...]:
    """Put a password first. A full list keeps its oldest entry, which may be the only one that some peers have."""
    merged = tuple(dict.fromkeys((password, *passwords)))
    return merged if len(merged) <= MAX_PASSWORDS else (*merged[: MAX_PASSWORDS - 1], merged[-1])
