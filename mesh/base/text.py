"""Decodes people's files, and sanitises text from peers so that it is safe to display and to log.

A nickname may be any bytes. Control characters, bidirectional marks and bytes that are not UTF-8 are escaped, and long
text is truncated.
"""

import json
import re

# Host names have 64 characters at most, names in DNS 253.
MAX_TEXT_CHARACTERS = 255
# Longest quotation in an error message.
MAX_QUOTED_CHARACTERS = 80
# The pattern is compiled on first use, which takes a millisecond and is rare.
_UNPRINTABLE = "[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]"


def sanitise_text(text: str, limit: int = MAX_TEXT_CHARACTERS) -> str:
    """The text with unsafe characters escaped, truncated to `limit` characters."""
    if len(text) <= limit and text.isprintable():
        return text
    escaped = re.sub(_UNPRINTABLE, _escape_match, text[: limit + 1])
    return escaped if len(escaped) <= limit else escaped[: limit - 1] + "…"


def quoted(text: str) -> str:
    """The text, sanitised and short enough for an error message."""
    return sanitise_text(text, MAX_QUOTED_CHARACTERS)


def _escape_match(match: re.Match[str]) -> str:
    code = ord(match[0])
    # A byte that is not UTF-8, as `surrogateescape` keeps it.
    return f"\\x{code - 0xDC00:02x}" if 0xDC80 <= code <= 0xDCFF else match[0].encode("unicode_escape").decode()


def decode_text(content: bytes, errors: str) -> str:
    """Decode a file that a person has saved as UTF-8 or UTF-16, with or without a byte-order mark.

    `errors` is the handler of `bytes.decode`; `surrogateescape` preserves other bytes. Raises UnicodeDecodeError.
    """
    return content.decode(json.detect_encoding(content), errors)
