"""The section `access` of the authority's document: the text of the rules. Sans-IO.

Each version has a time, and the later one counts even in a document with a lower serial number. So an authority from a
backup does not bring back old rules. Source: docs/protocol/host-keys.md, "The document".
"""

import json
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from mesh.base.names import PeerName

SECTION = STORE_KEY = "access"


class Version(NamedTuple):
    """A version of the rules. The greater one is the newer, and the default stands for a mesh that never had any."""

    # This is a Unix time, unless that would not exceed the previous version's.
    time: int = 0
    # This is "enforce", "audit", or "off".
    mode: str = "off"
    text: str = ""

    @property
    def is_on(self) -> bool:
        return self.mode != "off"


class KnownRules(NamedTuple):
    """The rules that a router enforces and stores. They outlast their authority, until its successor applies some."""

    # The fingerprint of the authority that has signed them.
    authority: str = ""
    version: Version = Version()
    # The name and the groups of each of its members.
    hosts: Mapping[PeerName, Sequence[str]] = {}


def decode_stored(text: str) -> KnownRules:
    """Restore the rules from their JSON, or from an empty text."""
    authority, version, hosts = json.loads(text) if text else KnownRules()
    return KnownRules(authority, Version(*version), {PeerName(int(peer)): names for peer, names in hosts.items()})


def decode_version(section: object) -> Version:
    match section:
        case {"time": int(time), "mode": str(mode), "text": str(text)}:
            return Version(time, mode, text)
    return Version()


def merge_sections(section: object, other: object) -> object:
    return max(section, other, key=decode_version)
