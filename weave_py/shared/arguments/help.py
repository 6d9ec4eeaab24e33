"""The help format of all programs: purpose, usage, then sections of aligned rows."""

import difflib
import os
import re
import sys
import textwrap
from collections.abc import Iterable, Sequence

from weave_py.shared.arguments.parser import Option

_HELP_COLUMN, _LINE_WIDTH = 34, 110
_MIN_SIMILARITY = 0.7


def format_help(program: str, purpose: str, usage: Sequence[str], *sections: Sequence[str]) -> str:
    """A whole help text. `usage` and each section are lists of lines; empty sections are left out."""
    paragraphs = ([f"{program}: {purpose}"], usage, *sections)
    return "\n\n".join("\n".join(lines) for lines in paragraphs if lines) + "\n"


def format_options(title: str, options: Iterable[Option]) -> list[str]:
    """A section that lists options with their defaults; empty if there are none to list."""
    rows = [(option.synopsis, append_default(option.help, option.default_text)) for option in options if option.help]
    return [f"{title}:", *format_rows(rows)] if rows else []


def format_rows(rows: Iterable[tuple[str, str]]) -> list[str]:
    """Terms with their descriptions, in two columns."""
    lines = []
    for term, description in rows:
        wrapped = textwrap.wrap(description, _LINE_WIDTH - _HELP_COLUMN, break_on_hyphens=False, break_long_words=False)
        lines.append(f"  {term}" if len(term) + 4 > _HELP_COLUMN else f"  {term:<{_HELP_COLUMN - 2}}{wrapped.pop(0)}")
        lines += [" " * _HELP_COLUMN + line for line in wrapped]
    return lines


def append_default(description: str, default: str) -> str:
    """A description, followed by the default if there is one."""
    return f"{description} (default: {default})" if default else description


def print_help(text: str) -> None:
    """Print a help text. On a terminal its headings are bold."""
    styled = sys.stdout.isatty() and not os.environ.get("NO_COLOR")
    sys.stdout.write(re.sub(r"(?m)^(\S.*:)$", "\x1b[1m\\1\x1b[0m", text) if styled else text)


def suggest_spelling(typed: str, known: Iterable[str]) -> str:
    """`Did you mean …?` with the most similar known name; empty if none is similar."""
    matches = difflib.get_close_matches(typed, list(known), n=1, cutoff=_MIN_SIMILARITY)
    return f"Did you mean '{matches[0]}'?" if matches else ""
