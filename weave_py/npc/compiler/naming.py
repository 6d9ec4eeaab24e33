"""Unique names for sets and chains: hashes of their content.

Authors of policies control the content and could search for collisions. So the content is compared, too, and a second
one with the same hash gets a number.
"""

import json
from hashlib import blake2b

Part = str | None | list["Part"]


class Names:
    """The hashes in use, each with its content."""

    def __init__(self) -> None:
        self._keys: dict[str, str] = {}

    def take(self, key: Part) -> str:
        """A name for the content: 16 hexadecimal digits, more if another content has them."""
        text = json.dumps(key, separators=(",", ":"))
        plain = blake2b(text.encode(), digest_size=8).hexdigest()
        name, number = plain, 1
        while self._keys.setdefault(name, text) != text:
            number += 1
            name = f"{plain}-{number}"
        return name

    def free(self, name: str) -> None:
        """Release a name."""
        del self._keys[name]
