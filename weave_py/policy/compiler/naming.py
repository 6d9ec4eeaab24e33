"""Allocates unique names for sets and chains, which are hashes of their content.

Policy authors control the content and could search for hash collisions. The content is therefore compared as well, and
a name that collides gets a numeric suffix.

A prefix gives the kind of a chain, for ingress or egress: `ci` and `ce` a pod class, `pi` and `pe` a policy, `ti` and
`te` a run of cluster rules, `di` and `de` their denials. `rp` is a policy for remote pods, and `hi` a class of hosts.
Sets have pods (`p`), ipBlocks (`b`), named ports (`n`), nodes (`h`), subjects (`s`) or a name's addresses (`dns`).
"""

import json
from hashlib import blake2b

Part = str | None | list["Part"]


class NameAllocator:
    """The names in use, each with the content that it stands for."""

    def __init__(self) -> None:
        self._contents: dict[str, str] = {}

    def allocate(self, key: Part) -> str:
        """Return the name for this content: 16 hexadecimal digits, with a suffix after a collision."""
        text = json.dumps(key, separators=(",", ":"))
        digest = blake2b(text.encode(), digest_size=8).hexdigest()
        name, number = digest, 1
        while self._contents.setdefault(name, text) != text:
            number += 1
            name = f"{digest}-{number}"
        return name

    def free(self, name: str) -> None:
        del self._contents[name]
