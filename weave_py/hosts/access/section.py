"""The section `access` of the authority's document: the text of the rules. Sans-IO.

Each version has a time, and the later one counts even in a document with a lower serial number. So an authority from a
backup does not bring back old rules. Source: docs/protocol/host-keys.md, "The document".
"""

from typing import NamedTuple

SECTION = "access"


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


def decode_version(section: object) -> Version:
    match section:
        case {"time": int(time), "mode": str(mode), "text": str(text)}:
            return Version(time, mode, text)
    return Version()


def merge_sections(section: object, other: object) -> object:
    return max(section, other, key=decode_version)
