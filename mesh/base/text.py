"""Makes text that peers sent safe to show, at the moment when it is received.

A nickname may be any bytes. Control characters, marks that change the direction of writing, and bytes that are not
UTF-8 are escaped; long text is cut.
"""

import re

# Host names have 64 characters at most, names in DNS 253.
MAX_TEXT_CHARACTERS = 255
# Longest quotation in an error message.
MAX_QUOTED_CHARACTERS = 80
_UNSEEN = re.compile("[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")


def legible(text: str, limit: int = MAX_TEXT_CHARACTERS) -> str:
    """The text as people can be shown it, at most `limit` characters."""
    if len(text) <= limit and text.isprintable():
        return text
    shown = _UNSEEN.sub(_escaped, text[: limit + 1])
    return shown if len(shown) <= limit else shown[: limit - 1] + "…"


def quoted(text: str) -> str:
    """The text, fit for an error message."""
    return legible(text, MAX_QUOTED_CHARACTERS)


def _escaped(match: re.Match[str]) -> str:
    code = ord(match[0])
    # A byte that is not UTF-8, as `surrogateescape` keeps it.
    return f"\\x{code - 0xDC00:02x}" if 0xDC80 <= code <= 0xDCFF else match[0].encode("unicode_escape").decode()
