"""The domain names that policies list (patterns), and the nftables sets that hold their addresses. Sans-IO.

A pattern is a name, or `*.` and a name, which stands for one or more labels in front of that name. A set's name is a
hash of its pattern. The sets in the kernel thus show the learner what to learn, before the cluster has been listed.
"""

import re
from collections.abc import Iterator
from hashlib import blake2b
from typing import NamedTuple

from dns.message import encode_labels

# The prefixes of set names, by address size in bytes.
SET_PREFIXES = {4: "dns4-", 16: "dns6-"}
_PREFIXES = tuple(SET_PREFIXES.values())
_LABEL = re.compile(r"[a-z0-9_]([-a-z0-9_]*[a-z0-9_])?")
_WILDCARD = b"\x01*"
# This stands for the beginning of a name that is too long for an element's comment.
ELLIPSIS = "..."


class NameRules(NamedTuple):
    """The patterns in the egress rules of this node's pods, enforced or audited, and the addresses of those pods."""

    patterns: frozenset[str] = frozenset()
    pods: frozenset[bytes] = frozenset()


def parse_pattern(text: str) -> str:
    """Return a pattern in lower case and without a final dot. Raises ValueError with a message for the user."""
    pattern = text.lower().removesuffix(".")
    labels = pattern.removeprefix("*.").split(".")
    if not text.isascii() or len(labels) < 2 or not all(map(_LABEL.fullmatch, labels)) or labels[-1].isdecimal():
        raise ValueError(f"invalid domain name {text[:300]!r}: write it like api.example.com or *.example.com")
    try:
        _encode_pattern(pattern)
    except ValueError as error:
        raise ValueError(f"invalid domain name {text[:300]!r}: {error}") from None
    return pattern


def matches_pattern(pattern: str, name: str) -> bool:
    """Whether a parsed pattern covers a name, which may have capitals and a final dot."""
    name = name.lower().removesuffix(".")
    return name.endswith(pattern[1:]) and len(name) >= len(pattern) if pattern[0] == "*" else name == pattern


def list_covering_patterns(name: str) -> Iterator[str]:
    """Yield all patterns that would cover a learned name, of which only the end may be known."""
    yield name
    name = name.removeprefix(ELLIPSIS)
    while name := name.partition(".")[2]:
        yield f"*.{name}"


def make_set_name(pattern: str, size: int) -> str:
    """The name of the set with a parsed pattern's addresses of this size in bytes."""
    return SET_PREFIXES[size] + _hash_name(_encode_pattern(pattern))


def is_name_set(name: str) -> bool:
    """Whether the learner writes the elements of this set."""
    return name.startswith(_PREFIXES)


def get_address_size(set_name: str) -> int:
    return 4 if set_name.startswith(SET_PREFIXES[4]) else 16


def list_set_names(name: bytes, size: int) -> Iterator[str]:
    """The set names of all patterns that would cover a name, which is in lower case and in wire format."""
    prefix = SET_PREFIXES[size]
    yield prefix + _hash_name(name)
    while name[0] and (name := name[1 + name[0] :])[0]:
        yield prefix + _hash_name(_WILDCARD + name)


def _encode_pattern(pattern: str) -> bytes:
    return encode_labels(pattern.encode().split(b"."))


def _hash_name(wire: bytes) -> str:
    # Whoever finds a collision can add addresses to another pattern's set, so the hash is longer than in chain names.
    return blake2b(wire, digest_size=16).hexdigest()
