"""Reads the host's configuration, `/etc/default/weave`, for `weave launch` and for the systemd unit.

The syntax is that of `EnvironmentFile=` in systemd.exec(5), because the unit also hands the file to systemd, and a
password must be the same bytes for both. Beyond that, the file may have a byte-order mark or be UTF-16, an
assignment may begin with `export`, and the lists `WEAVE_FLAGS` and `PEERS` may contain comments.
"""

import codecs
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from weave_py.config.flags import FLAGS, Flags
from weave_py.config.variables import VARIABLES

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
# A comment ends with its line, also if that ends with a backslash.
_CONTINUED_COMMENT = re.compile(r"""((?<![^\s'"])#.*?)\\+\n""")
_TAKES_VALUE = {flag.name for flag in FLAGS if flag.value}
_UNIT_FLAGS = f"{Flags.ipalloc_range.name} {Flags.ipalloc_range.launch_default}"
# A switch of Weave Net's `weave launch` that has no effect.
_IGNORED_FLAG = "--no-restart"
_LISTS = (FLAGS_VARIABLE, PEERS_VARIABLE)
_KNOWN_NAMES = {*_LISTS, *(flag.variable for flag in FLAGS), *(variable.name for variable in VARIABLES)}
_PASSWORD_FLAG = re.compile(r"--?password(?:-file)?(?:=|\Z)")
_TYPED_PASSWORD_FLAG = re.compile(r"(?<![\w/-])--?password(?:-file)?(?![\w-])")
_OPTIONAL_FLAG = re.compile(rf"{Flags.password_optional.name}(?:=true)?")
# What a shell would expand. A password may well contain `$`.
_EXPANSION, _SECRET_EXPANSION = re.compile(r"(?:--[\w-]+=)?(?:\$[({A-Za-z_]|`)"), re.compile(r"\$[({]|\$[A-Z_]+\Z|`")
_PASSWORD_NAME = re.compile(r"(?:WEAVE_?)?PASS(?:W|PHRASE|\Z)", re.IGNORECASE)
# Assignments within the value of another one.
_INNER_ASSIGNMENT = re.compile(r"\n[ \t]*(?:export[ \t]+)?[A-Z][A-Z0-9_]*[ \t]*=")
_INNER_PASSWORD = re.compile(rf"{Flags.password.variable}\w*[ \t]*=|{FLAGS_VARIABLE}[ \t]*=.*-password", re.DOTALL)


class ConfigError(Exception):
    """The configuration cannot be read; the text is one line."""


@dataclass(slots=True)
class HostConfig:
    """The assignments of the file at `path`, and a remark for each probable mistake. No remark reveals a value.

    `spellings` has each name with what systemd may have made of its assignments, as `_strip_syntax` returns it.
    `password_line` locates the last assignment that is meant to give a password.
    """

    path: str = ""
    variables: dict[str, str] = field(default_factory=dict, repr=False)
    remarks: list[str] = field(default_factory=list)
    spellings: set[tuple[str, str]] = field(default_factory=set, repr=False)
    password_line: str = ""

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
        return [word for name in _LISTS for word in _split_words(lists.get(name, ""))]


def read_host_config(environment: Mapping[str, str], arguments: Sequence[str] = ()) -> HostConfig:
    """Read the configuration, which is empty if the host has no file. Raises ConfigError.

    A password that has no effect is an error, unless the environment or the command line's `arguments` give one.
    """
    config, chosen = HostConfig(), environment.get(_PATH_VARIABLE)
    for path in (chosen,) if chosen else filter(os.path.lexists, _PATHS):
        config.path = path
        _parse_assignments(_read_text(path), config)
    if config.password_line and not _decides_encryption(config, environment, arguments):
        raise ConfigError(
            f"a password would be lost, since {config.password_line} has no effect: set {Flags.password.variable} "
            f"once, or give {Flags.password_file.name} in the last {FLAGS_VARIABLE}"
        )
    return config


def _decides_encryption(config: HostConfig, environment: Mapping[str, str], arguments: Sequence[str]) -> bool:
    """Return whether a setting in force gives a password, or permits a start without one."""
    words = [*config.list_arguments({}), *config.list_arguments(environment), *arguments]
    has_flag = any(_PASSWORD_FLAG.match(word) or _OPTIONAL_FLAG.fullmatch(word) for word in words)
    return has_flag or any(source.get(Flags.password.variable) for source in (config.variables, environment))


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
        if (other := statement["other"]) and not _exports_variables(other, config.variables):
            remark = f'is ignored: write NAME=value, and flags as {FLAGS_VARIABLE}="..." with no " in its comments'
            add_remark(statement.start("other"), remark, hides_password="password" in other.lower())
        if not (name := statement["name"]):
            continue
        parts, bare = re.findall(_QUOTED, statement["quoted"], re.DOTALL), statement["bare"].rstrip(" \t")
        start, typed, is_list = (
            statement.start("name"),
            text[statement.start("quoted") : statement.end()],
            name in _LISTS,
        )
        uncommented = re.sub(r"""(?<![^\s'"])#.*""", "", typed)
        hides = name != Flags.password.variable and bool(_INNER_PASSWORD.search(uncommented))
        if parts and not parts[-1][1:].endswith(parts[-1][0]):
            add_remark(start, "opens a quote that is never closed: close it", hides_password=hides)
        elif hides or _INNER_ASSIGNMENT.search(typed):
            remark = "has another assignment in its value: close its quote, and end the line"
            add_remark(start, remark, hides_password=hides)
        if is_list:
            *parts, bare = (_CONTINUED_COMMENT.sub(r"\1\n", part) for part in (*parts, bare))
            # Within single quotes, only a list's lines can be continued.
            parts = [part.replace("\\\n", "") if part[0] == "'" else part for part in parts]
            bare = re.sub(r"\A#.*", "", bare)
        elif re.search(r"\s#", text[statement.end("quoted") : statement.end()]):
            add_remark(start, "has a comment that is part of the value: give it a line of its own")
        value = "".join(map(_unquote, parts)) + _unescape(bare)
        for remark in _list_mistakes(name, value, config.variables):
            add_remark(start, remark)
        # What was typed counts, since a mistake may keep a flag from becoming a word of the value.
        if (value and _PASSWORD_NAME.match(name)) or _TYPED_PASSWORD_FLAG.search(uncommented):
            config.password_line = locate_line(start)
        config.variables[name] = value
        # systemd keeps a comment, and ends the value at a backslash before CRLF.
        config.spellings |= {(name, _strip_syntax(part)) for part in (typed, typed.partition("\\\n")[0])}


def _exports_variables(line: str, variables: Mapping[str, str]) -> bool:
    """Return whether a line is a shell's `export` of variables that have been assigned."""
    command, *names = line.split()
    return command == "export" and set(names) <= variables.keys()


def _list_mistakes(name: str, value: str, earlier: Mapping[str, str]) -> Iterator[str]:
    """Yield a remark for each reason why a well-formed assignment may not do what it seems to."""
    if earlier.get(name, "") not in ("", value):
        yield "replaces an earlier value of its variable: keep one assignment"
    if name.startswith("WEAVE_") and name not in _KNOWN_NAMES:
        yield f"sets an unknown variable: check its name, or use a flag in {FLAGS_VARIABLE}"
    if any(map((_SECRET_EXPANSION if name == Flags.password.variable else _EXPANSION).match, _split_words(value))):
        yield "has a $ or `, which is not expanded: write the value itself"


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
