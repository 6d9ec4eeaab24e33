"""Reads the host's configuration, `/etc/default/weave`, for `weave launch` and for the systemd unit.

The syntax is that of `EnvironmentFile=` in systemd.exec(5), because the unit also hands the file to systemd, and a
password must be the same bytes for both. Beyond that, the file may have a byte-order mark or be UTF-16, an
assignment may begin with `export`, and the lists `WEAVE_FLAGS` and `PEERS` may contain comments.
"""

import codecs
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from weave_py.config.flags import FLAGS, Flags

FLAGS_VARIABLE, PEERS_VARIABLE = "WEAVE_FLAGS", "PEERS"
_PATH_VARIABLE = "WEAVE_CONFIG"
# An assignment in the second file replaces one in the first.
_PATHS = ("/etc/sysconfig/weave", "/etc/default/weave")
_QUOTED = r"""'[^']*'?|"(?:[^"\\]|\\.)*"?"""
_STATEMENT = re.compile(
    rf"""\s*(?:[\#;][^\n]*
    | (?:export[ \t]+)? (?P<name>[A-Za-z_][A-Za-z0-9_]*)[ \t]*=
      (?P<quoted>(?:[ \t]*(?:{_QUOTED}))*) [ \t]*(?P<bare>(?:[^\\\n]|\\.)*)
    | (?P<other>\S[^\n]*))""",
    re.VERBOSE | re.DOTALL,
)
_WORD = re.compile(rf"""(?:{_QUOTED}|\\.|[^\s'"\\])+""", re.DOTALL)
_TAKES_VALUE = {flag.name for flag in FLAGS if flag.value}
_UNIT_FLAGS = f"{Flags.ipalloc_range.name} {Flags.ipalloc_range.launch_default}"
# A switch of Weave Net's `weave launch` that has no effect.
_IGNORED_FLAG = "--no-restart"


class ConfigError(Exception):
    """The configuration cannot be read; the text is one line."""


@dataclass(slots=True)
class HostConfig:
    """The assignments of the file at `path`, and a remark for each probable mistake. No remark reveals a value.

    `spellings` has each name with what systemd may have made of its assignments, as `_strip_syntax` returns it.
    """

    path: str = ""
    variables: dict[str, str] = field(default_factory=dict, repr=False)
    remarks: list[str] = field(default_factory=list)
    spellings: set[tuple[str, str]] = field(default_factory=set, repr=False)

    def select_unset(self, environment: Mapping[str, str]) -> dict[str, str]:
        """Return the variables that the environment has no value for."""
        return {name: value for name, value in self.variables.items() if not environment.get(name)}

    def list_arguments(self, environment: Mapping[str, str]) -> list[str]:
        """Return the flags and the peers as a command line.

        A list in the environment, as from a drop-in of the unit, wins, unless it is the unit's default or systemd's
        own reading of the file.
        """
        known = self.spellings | {(FLAGS_VARIABLE, _strip_syntax(_UNIT_FLAGS))}
        overrides = {name: text for name, text in environment.items() if (name, _strip_syntax(text)) not in known}
        lists = {**environment, **self.variables, **overrides}
        return [word for name in (FLAGS_VARIABLE, PEERS_VARIABLE) for word in _split_words(lists.get(name, ""))]


def read_host_config(environment: Mapping[str, str]) -> HostConfig:
    """Read the configuration, which is empty if the host has no file. Raises ConfigError."""
    config, chosen = HostConfig(), environment.get(_PATH_VARIABLE)
    for path in (chosen,) if chosen else filter(os.path.lexists, _PATHS):
        config.path = path
        _parse_assignments(_read_text(path), config)
    return config


def _read_text(path: str) -> str:
    try:
        content = Path(path).read_bytes()
    except OSError as error:
        remedy = "; run this command as root" if isinstance(error, PermissionError) and os.geteuid() else ""
        raise ConfigError(f"unable to read {path}: {error.strerror}{remedy}") from error
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    text = content.decode("utf-16", "replace") if is_utf16 else os.fsdecode(content.removeprefix(codecs.BOM_UTF8))
    if "\0" in text:
        raise ConfigError(f"{path} contains NUL bytes: save it as UTF-8")
    return re.sub(r"\r\n?", "\n", text)


def _parse_assignments(text: str, config: HostConfig) -> None:
    def locate_line(position: int) -> str:
        number = text.count("\n", 0, position) + 1
        return f"line {number} of {config.path}"

    def add_remark(position: int, remark: str, *, hides_password: bool = False) -> None:
        if hides_password:
            raise ConfigError(f"a password would be lost, since {locate_line(position)} {remark}")
        config.remarks.append(f"{locate_line(position)} {remark}")

    for statement in _STATEMENT.finditer(text):
        if other := statement["other"]:
            remark = f'is ignored: write NAME=value, and flags as {FLAGS_VARIABLE}="..." with no " in its comments'
            add_remark(statement.start("other"), remark, hides_password="password" in other.lower())
        if not (name := statement["name"]):
            continue
        parts, bare = re.findall(_QUOTED, statement["quoted"], re.DOTALL), statement["bare"].rstrip(" \t")
        is_list = name in (FLAGS_VARIABLE, PEERS_VARIABLE)
        if parts and not parts[-1][1:].endswith(parts[-1][0]):
            hides = f"{Flags.password.variable}=" in parts[-1]
            add_remark(statement.start("name"), "opens a quote that is never closed: close it", hides_password=hides)
        if is_list and bare.startswith("#"):
            bare = ""
        elif not is_list and re.search(r"\s#", text[statement.end("quoted") : statement.end()]):
            add_remark(statement.start("name"), "has a comment that is part of the value: give it a line of its own")
        config.variables[name] = "".join(map(_unquote, parts)) + _unescape(bare)
        # systemd keeps a comment, and ends the value at a backslash before CRLF.
        typed = text[statement.start("quoted") : statement.end()]
        config.spellings |= {(name, _strip_syntax(part)) for part in (typed, typed.partition("\\\n")[0])}


def _strip_syntax(text: str) -> str:
    """Remove the characters in which two readings of one value can differ."""
    return re.sub(r"""[\s\\'"]""", "", text)


def _unquote(part: str) -> str:
    content = part[1:].removesuffix(part[0])
    return content if part[0] == "'" else _unescape(content, r'["\\`$\n]')


def _unescape(text: str, escapable: str = ".") -> str:
    """Remove the backslashes before escapable characters. A backslash at the end of a line continues it."""
    return re.sub(rf"\\({escapable})", lambda escape: escape[1].strip("\n"), text, flags=re.DOTALL)


def _split_words(text: str) -> list[str]:
    """Split a list at white space outside quotes. `#` begins a comment, except in the place of a flag's value."""
    words: list[str] = []
    position = 0
    while word := _WORD.search(text, position):
        position = word.end()
        if word[0].startswith("#") and _TAKES_VALUE.isdisjoint(words[-1:]):
            position = f"{text}\n".index("\n", word.start())
        elif word[0] != _IGNORED_FLAG or not _TAKES_VALUE.isdisjoint(words[-1:]):
            pieces = re.findall(rf"""{_QUOTED}|(?:\\.|[^'"\\])+""", word[0], re.DOTALL)
            words.append("".join(_unquote(piece) if piece[0] in "'\"" else _unescape(piece) for piece in pieces))
    return words
