"""Splits the text of an environment file into statements, and a list into words. Sans-IO.

The syntax follows `EnvironmentFile=` in systemd.exec(5), because the unit also hands the file to systemd, and a
password must be the same bytes for both. Beyond that, an assignment may begin with `export`, and a list may contain
comments. Apart from white space and comment lines, every character belongs to exactly one statement.
"""

import re
from collections.abc import Container, Iterator
from typing import NamedTuple

_SYNTAX = re.ASCII | re.DOTALL
_QUOTED = r"""'[^']*'?|"(?:[^"\\]|\\.)*"?"""
_CLOSED = re.compile(r""""(?:[^"\\]|\\.)*"|'[^']*'""", _SYNTAX)
_STATEMENT = re.compile(
    rf"""[\#;][^\n]*
    | (?:export[ \t]+)? (?P<name>[A-Za-z_]\w*)[ \t]*=
      (?P<quoted>(?:[ \t]*(?:{_QUOTED}))*) (?P<bare>(?:[ \t]*(?:[^\\\n \t]|\\.?))*)
    | (?P<other>\S[^\n]*)""",
    _SYNTAX | re.VERBOSE,
)
# When systemd splits a variable into arguments, a backslash escapes any character, within either kind of quotes.
_WORD_PIECE = re.compile(r"""'((?:[^'\\]|\\.?)*)'?|"((?:[^"\\]|\\.?)*)"?|(\\.|[^\s'"\\])""", _SYNTAX)
_WORD = re.compile(rf"(?:{_WORD_PIECE.pattern})+", _SYNTAX)
# A comment ends with its line, also if that ends with a backslash.
_CONTINUED_COMMENT = re.compile(r"""((?<![^\s'"])#.*?)\\+\n""")


class Statement(NamedTuple):
    """An assignment, or without a `name` a line that is none. A value is typed as `quoted` parts and a `bare` rest."""

    line: int
    text: str
    name: str = ""
    quoted: tuple[str, ...] = ()
    bare: str = ""

    @property
    def has_open_quote(self) -> bool:
        return not all(map(_CLOSED.fullmatch, self.quoted))

    def decode_value(self) -> str:
        return "".join(map(_unquote, self.quoted)) + _unescape(self.bare.lstrip(" \t"))

    def decode_list(self) -> str:
        """Return the value for `split_words`. Its lines can be continued within single quotes too."""
        *parts, bare = (_CONTINUED_COMMENT.sub(r"\1\n", part) for part in (*self.quoted, self.bare))
        quoted = tuple(part.replace("\\\n", "") if part[0] == "'" else part for part in parts)
        return self._replace(quoted=quoted, bare=re.sub(r"\A[ \t]*#.*", "", bare)).decode_value()


def scan_statements(text: str) -> Iterator[Statement]:
    """Yield the statements of a text whose lines end with LF."""
    for found in _STATEMENT.finditer(text):
        line = text.count("\n", 0, found.start()) + 1
        if found["name"]:
            quoted = tuple(re.findall(_QUOTED, found["quoted"], _SYNTAX))
            yield Statement(line, found[0], found["name"], quoted, found["bare"])
        elif found["other"]:
            yield Statement(line, found[0])


def split_words(text: str, takes_value: Container[str]) -> list[str]:
    """Split a list at white space outside quotes. `#` begins a comment, except after a word that `takes_value`."""
    words: list[str] = []
    position = 0
    while word := _WORD.search(text, position):
        position = word.end()
        if word[0].startswith("#") and not (words and words[-1] in takes_value):
            position = f"{text}\n".index("\n", word.start())
        else:
            words.append("".join(_unescape("".join(piece)) for piece in _WORD_PIECE.findall(word[0])))
    return words


def _unquote(part: str) -> str:
    content = part[1:-1] if _CLOSED.fullmatch(part) else part[1:]
    return content if part[0] == "'" else _unescape(content, r'["\\`$\n]')


def _unescape(text: str, escapable: str = ".?") -> str:
    """Remove the backslashes before escapable characters. A backslash at the end of a line continues it."""
    return re.sub(rf"\\({escapable})", lambda escape: escape[1].strip("\n"), text, flags=_SYNTAX)
