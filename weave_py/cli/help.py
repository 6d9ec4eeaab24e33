"""The output of `weave --help`, `weave COMMAND --help`, `weaver --help`, and for wrong command lines.

It is made from the tables `commands.py` for `weave` and `weave_py/config/flags.py` for the router.
"""

import difflib
import os
import re
import sys
import textwrap
from collections.abc import Iterable, Sequence
from typing import TextIO

from weave_py.cli.client import UsageError
from weave_py.cli.commands import COMMANDS, GROUPS, MEANINGS, Command, Option

_INDENT, _COLUMN, _WIDTH = "      ", 34, 110
# With more options than this a usage line says `[<option> ...]`.
_SHOWN_OPTIONS = 3
_MIN_SIMILARITY = 0.7


def show(arguments: Sequence[str]) -> int:
    """`weave help [COMMAND]`."""
    command = COMMANDS.get(arguments[0]) if arguments else None
    if arguments and command is None:
        raise UsageError(f"Unknown weave command '{arguments[0]}'")
    sys.stdout.write(_styled(command_help(command) if command else overview(), sys.stdout))
    return 0


def overview() -> str:
    """All commands with their purposes.

    The first lines, and the six spaces before a command, are those of Weave Net.
    """
    lines = ["Usage:", "", "weave --help | help", "weave <command> --help", "weave --version"]
    for title, commands in GROUPS.items():
        lines += ["", f"{title}:", *(f"{_INDENT}{one.name:<18}{one.help}" for one in commands)]
    return "\n".join([*lines, "", "The router's flags: weave launch --help", ""])


def command_help(command: Command) -> str:
    """Purpose, usage, options with defaults, and examples of a command."""
    lines = [f"weave {command.name}: {command.help}", "", usage_line(command, every_option=True)]
    lines += [f"  {name} = {text}" for name, text in MEANINGS.items() if name in lines[2] or name in str(command.parts)]
    if command.parts:
        lines += ["", *_rows(command.parts.items())]
    if command.options:
        options = ((_heading(option), _with_default(option.help, option.default)) for option in command.options)
        lines += ["", "Options:", *_rows(options)]
    if command.name == "launch":
        lines += ["", *router_flags(launched=True)]
    if command.notes:
        lines += ["", *command.notes]
    if command.examples:
        lines += ["", "Example:", *(f"  {example}" for example in command.examples)]
    return "\n".join([*lines, ""])


def usage_line(command: Command | None, *, every_option: bool = False) -> str:
    """The usage of a command in one line."""
    if command is None:
        return "Usage: weave <command> [<argument> ...]"
    options = [_bracketed(one) for one in command.options]
    if len(options) > _SHOWN_OPTIONS and not every_option:
        options = ["[<option> ...]"]
    parts = f"[{' | '.join(command.parts)}]" if command.parts else command.arguments
    return " ".join(filter(None, ("Usage: weave", command.name, *options, parts)))


def wrong_usage(command: Command | None, name: str, words: Sequence[str], reason: str) -> str:
    """The error for a wrong command line: what is wrong, the usage, where to read more.

    `reason` is a text that scripts may know, so it comes first. Without one they expect `Usage:` as the first word;
    then the error comes first on a terminal only.
    """
    usage = [usage_line(command)]
    guessed = "" if reason or command is None else _what_is_wrong(command, words)
    first = reason or (guessed if sys.stderr.isatty() else "")
    behind = [guessed] if guessed and not first else []
    more = f"See 'weave {command.name} --help'." if command else "See 'weave --help'."
    return "\n".join([*filter(None, [first]), *usage, *behind, *_suggestion(command, name, words), more, ""])


def similar(word: str, known: Iterable[str]) -> str:
    """`Did you mean …?`, or an empty text."""
    found = difflib.get_close_matches(word, list(known), n=1, cutoff=_MIN_SIMILARITY)
    return f"Did you mean '{found[0]}'?" if found else ""


# An old name of `--ipalloc-range` (before Weave Net 1.1) that `weave launch` still accepts.
_OLD_RANGE = "iprange"


def advice(refusal: str) -> str:
    """An explanation to follow the router's error about a flag, whose text is that of Weave Net 2.8; may be empty."""
    from weave_py.config.flags import FLAGS, WITHOUT_EFFECT

    text, _, flag = refusal.rpartition(": ")
    if text == "flag provided but not defined":
        known = (*(name for name in FLAGS if name not in WITHOUT_EFFECT), _OLD_RANGE)
        suggested = similar(flag, [f"--{name}" for name in known])
        return suggested.replace(_OLD_RANGE, "ipalloc-range")
    if found := re.search(r"for flag (--\S+): strconv\.Parse(Int|Bool)", refusal):
        return f"{found[1]} takes {'a whole number' if found[2] == 'Int' else 'true or false'}."
    return "--log-level takes debug, info, warning or error." if "logrus" in refusal else ""


def weaver_help() -> str:
    """The router's flags in groups, with those that have no effect in one line at the end."""
    from weave_py.config.flags import WITHOUT_EFFECT

    dead = " ".join(f"--{name}" for name in WITHOUT_EFFECT)
    lines = [
        "weaver: the router of this host, in the foreground ('weave launch' starts it in the background)",
        "",
        "Usage: weaver [--<flag>=<value> ...] [<peer> ...]",
        f"  <peer> = {MEANINGS['<peer>']}; one is enough, the others are discovered",
        "",
        *router_flags(launched=False),
        "",
        f"Flags of Weave Net that are accepted without effect, or refused: {dead}",
    ]
    return "\n".join([*lines, ""])


def router_flags(*, launched: bool) -> list[str]:
    """The groups of flags, with the defaults of `weave launch` or of `weaver`."""
    from weave_py.config import flags

    lines: list[str] = []
    for title, group in flags.GROUPS.items():
        rows = [
            (f"--{flag.name}{f' <{flag.value}>' if flag.value else ''}", _with_default(flag.help, default))
            for flag in group
            for default in [(launched and flag.launch_default) or flag.default_text or str(flag.default or "")]
        ]
        lines += [*([""] if lines else []), f"{title}:", *_rows(rows)]
    return lines


def _what_is_wrong(command: Command, words: Sequence[str]) -> str:
    options = [one.name for one in command.options]
    unknown = [word for word in words if word.startswith("-") and word.partition("=")[0] not in options]
    if unknown:
        return f"'weave {command.name}' has no option {unknown[0]}"
    if not words:
        return f"'weave {command.name}' needs more: {command.arguments}"
    if not command.arguments:
        return f"'weave {command.name}' takes no argument, but was given {' '.join(words)!r}"
    return f"'weave {command.name}' cannot be called with {' '.join(words)!r}"


def _suggestion(command: Command | None, name: str, words: Sequence[str]) -> list[str]:
    if command is None:
        found = similar(name, COMMANDS) if name else ""
        return [found] if found else []
    options = [one.name for one in command.options]
    for word in words:
        known: Iterable[str] = options if word.startswith("-") else command.parts
        if word.partition("=")[0] not in known and (found := similar(word.partition("=")[0], known)):
            return [found]
    return []


def _rows(rows: Iterable[tuple[str, str]]) -> list[str]:
    lines = []
    for left, right in rows:
        first, *more = textwrap.wrap(right, _WIDTH - _COLUMN, break_on_hyphens=False, break_long_words=False)
        if len(left) + 4 > _COLUMN:
            lines += [f"  {left}", f"{'':{_COLUMN}}{first}"]
        else:
            lines.append(f"  {left:<{_COLUMN - 2}}{first}")
        lines += [f"{'':{_COLUMN}}{line}" for line in more]
    return lines


def _with_default(text: str, default: str) -> str:
    return f"{text} (default: {default})" if default else text


def _heading(option: Option) -> str:
    return f"{option.name} {option.value}".rstrip()


def _bracketed(option: Option) -> str:
    return f"[{_heading(option)}]{' ...' if option.repeated else ''}"


def _styled(text: str, out: TextIO) -> str:
    """Make headings bold on a terminal."""
    if not out.isatty() or os.environ.get("NO_COLOR"):
        return text
    return re.sub(r"(?m)^(\S.*:)$", "\x1b[1m\\1\x1b[0m", text)
