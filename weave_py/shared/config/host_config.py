"""Reads the host's configuration, `/etc/default/weave`, for `weave launch` and for the systemd unit.

No mistake in the file may start an unencrypted router. Mistakes cannot be enumerated, so `check_password` does not ask
how a password was lost. It takes the router's final settings, and if they have no password, the file must show that it
wants none: each statement is understood, and none mentions a password anywhere in its typed text. With a password, a
mistake causes only a remark, and the file means what it means to systemd.
"""

import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from itertools import islice, pairwise
from pathlib import Path

from mesh.base.text import decode_text
from weave_py.shared.config.environment_file import Statement, scan_statements, split_words
from weave_py.shared.config.flags import FLAGS, OPTIONAL_VARIABLE, ConfigError, Flags
from weave_py.shared.config.variables import VARIABLES

FLAGS_VARIABLE, PEERS_VARIABLE = "WEAVE_FLAGS", "PEERS"
_PATH_VARIABLE = "WEAVE_CONFIG"
# An assignment in the second file replaces one in the first.
_PATHS = ("/etc/sysconfig/weave", "/etc/default/weave")
_TAKES_VALUE = {name for flag in FLAGS if flag.value for name in (flag.name, flag.name[1:])}
# The units of releases up to 0.3.0 set this default.
_UNIT_FLAGS = f"{Flags.ipalloc_range.name} {Flags.ipalloc_range.launch_default}"
# A switch of Weave Net's `weave launch` that has no effect.
_IGNORED_FLAG = "--no-restart"
# These apply to `weave launch` only: the unit logs to the journal.
_LOG_FLAG, _LOG_VARIABLE = "--log-file", "WEAVE_LOG_DIR"
_LISTS = (FLAGS_VARIABLE, PEERS_VARIABLE)
_KNOWN_NAMES = {*_LISTS, *(flag.variable for flag in FLAGS), *(variable.name for variable in VARIABLES)}
_PROCESS_VARIABLE = re.compile(r"PATH|HOME|TZ|TMPDIR|LANG|(?:LC_|LD_|PYTHON)[A-Z_]+|(?i:[a-z]+_proxy)")
# Lines of shell scripts and units that set nothing.
_NO_OPERATION = re.compile(r"set [-+]a|\[Service\]")
_PASSWORD_SYNONYMS = {"pass", "passphrase", "pw", "pwd", "psk", "secret", "key"}
# The words that may contain "password" without giving one.
_WITHOUT_PASSWORD = re.compile(
    r"""(?<![^\s"'=])(?:
        (?:[a-z0-9]+[-.])*[a-z0-9]+\.[a-z]+(?::\d+)?  # a domain name
      | --nickname[ =][a-z0-9]+(?:-[a-z0-9]+)*
      | --password-optional(?:=\w+)?
      | --password(?:-file)?=(?=["']*(?:\s+--|\s*\Z))
    )(?![^\s"'])""",
    re.VERBOSE,
)
# What a shell would expand. A password may well contain `$`, so there only the unmistakable forms are refused.
_EXPANSION = re.compile(r"(?:--[\w-]+=)?(?:\$[({A-Za-z_]|`)")
_SUBSTITUTED_PASSWORD = re.compile(r"""(?i)password[\s=]+(?:\\?")?(?:(?:\$\(|`) *[\w./<-]+(?: .*)?[)`]|\$\{\w+.*\})""")


@dataclass(slots=True)
class HostConfig:
    """The assignments of the file at `path`."""

    path: str = ""
    variables: dict[str, str] = field(default_factory=dict, repr=False)
    # One for each probable mistake. No remark reveals a value.
    remarks: list[str] = field(default_factory=list)
    # Each name with what systemd may have made of its assignments, as `_strip_syntax` returns it.
    spellings: set[tuple[str, str]] = field(default_factory=set, repr=False)
    objections: list[str] = field(default_factory=list)  # the reasons against a start without a password
    substitution: str = ""  # locates a password like `$(cat F)`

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
        return [word for name in _LISTS for word in _extract_log_file(lists.get(name, ""))[1]]

    def find_log_file(self, environment: Mapping[str, str]) -> str:
        """Return the configured log of `weave launch`; empty without one, or if the environment overrides it."""
        directory = self.variables.get(_LOG_VARIABLE)
        path = _extract_log_file(self.variables.get(FLAGS_VARIABLE, ""))[0] or (directory and f"{directory}/weaver.log")
        return os.path.join("/", path) if path and not environment.get(_LOG_VARIABLE) else ""

    def check_password(self, flags: Flags, environment: Mapping[str, str]) -> list[str]:
        """Compare the router's final flags and environment with the file, and return remarks. Raises ConfigError."""
        if flags.password_file:
            return self.remarks
        password = flags.password or environment.get(Flags.password.variable, "")
        if self.substitution and password.startswith(("$", "`")):
            raise ConfigError(
                f"the password in {self.substitution} is a shell's substitution, which is not expanded: use "
                f"{Flags.password_file.name}, or single quotes if the peers have this very text as their password"
            )
        if password or not self.objections:
            return self.remarks
        if flags.password_optional:
            return list(dict.fromkeys(self.remarks + self.objections))
        raise ConfigError(
            f"the router would be unencrypted, but {self.objections[0]}; "
            f"to run without a password, remove that or add {Flags.password_optional.name}"
        )


def read_host_config(environment: Mapping[str, str]) -> HostConfig:
    """Read the configuration, which is empty if the host has no file. Raises ConfigError."""
    config, chosen = HostConfig(), environment.get(_PATH_VARIABLE)
    for path in (chosen,) if chosen else filter(os.path.lexists, _PATHS):
        config.path = path
        for statement in scan_statements(read_config_text(path)):
            _add_statement(config, statement)
    return config


def rename_old_flag(word: str) -> str:
    """Translate `--iprange`, the name of `--ipalloc-range` before Weave Net 1.1."""
    return re.sub(r"^--iprange(?==|\Z)", Flags.ipalloc_range.name, word)


def _extract_log_file(text: str) -> tuple[str, list[str]]:
    """Return the value of `--log-file` in a list, and the arguments for the router."""
    path, arguments, words = "", [], iter(_split_words(text))
    for word in map(rename_old_flag, words):
        name, has_value, value = word.partition("=")
        if name == _LOG_FLAG:
            path = value if has_value else next(words, "")
        else:
            arguments += [word, *islice(words, word in _TAKES_VALUE)]
    return path, arguments


def read_config_text(path: str) -> str:
    """Return a file's text with LF as its line ends. Raises ConfigError."""
    try:
        # Values go into the environment, where they must have the file's bytes in any locale.
        text = os.fsdecode(decode_text(Path(path).read_bytes(), "surrogateescape").encode(errors="surrogateescape"))
    except OSError as error:
        remedy = "; run this command as root" if isinstance(error, PermissionError) and os.geteuid() else ""
        raise ConfigError(f"unable to read {path}: {error.strerror}{remedy}") from error
    except UnicodeDecodeError as error:
        raise ConfigError(f"{path} is damaged {error.encoding.upper()}: save it as UTF-8") from None
    if "\0" in text:
        raise ConfigError(f"{path} contains NUL bytes: save it as UTF-8")
    return re.sub(r"\r\n?", "\n", text)


def _add_statement(config: HostConfig, statement: Statement) -> None:
    name, place = statement.name, f"line {statement.line} of {config.path}"
    value = statement.decode_list() if name in _LISTS else statement.decode_value()
    if problem := _explain_unreadable(statement, value, config.variables):
        config.remarks.append(f"{place} {problem}")
        config.objections.append(f"{place} {problem}")
    if not name:
        return
    if _mentions_password(statement):
        config.objections.append(
            f"{place} mentions a password that has no effect: check its spelling and quotes, "
            f"and set {Flags.password.variable} or {FLAGS_VARIABLE} only once"
        )
    if _SUBSTITUTED_PASSWORD.search(statement.text):
        config.substitution = place
    config.remarks += (f"{place} {remark}" for remark in _list_mistakes(statement, value, config.variables))
    config.variables[name] = value
    # systemd keeps a comment, and ends the value at a backslash before CRLF.
    typed = statement.text.partition("=")[2]
    config.spellings |= {(name, _strip_syntax(part)) for part in (typed, typed.partition("\\\n")[0])}


def _explain_unreadable(statement: Statement, value: str, earlier: Mapping[str, str]) -> str:
    """Return why it is unknown what a statement is meant to set; empty if that is known."""
    if not (statement.name or _NO_OPERATION.fullmatch(statement.text) or _exports_variables(statement.text, earlier)):
        return f'is ignored: write NAME=value, and flags as {FLAGS_VARIABLE}="..." with no " in its comments'
    if statement.name in _LISTS and value.startswith("("):
        return "is a shell's array, which is not read as one: write quotes in place of the parentheses"
    words = pairwise(["", *_split_words(value)]) if statement.name in _LISTS else ()
    if any(_EXPANSION.match(word) for previous, word in words if previous not in _TAKES_VALUE and word[:1] != "-"):
        return "has a $ or `, which is not expanded: write the flags and peers themselves"
    return ""


def _mentions_password(assignment: Statement) -> bool:
    """Return whether the typed text has the word "password", even misspelt, or the name has a synonym of it."""
    if assignment.name == Flags.password.variable:
        return bool(assignment.decode_value())
    if assignment.name == OPTIONAL_VARIABLE:
        return False
    words = re.findall("[a-z]+", _WITHOUT_PASSWORD.sub("", assignment.text).lower())
    # A stray character splits the word in two.
    candidates = [*words, *map("".join, pairwise(words))]
    has_stem = any(re.search("passw(?:[dor]|$)", word) for word in words)
    if has_stem or _PASSWORD_SYNONYMS.intersection(assignment.name.lower().split("_")):
        return True
    # A close match has six letters of the word. Few files have one, and the import would delay each start.
    if not any(sum(letter in word for letter in "password") >= 6 for word in candidates):
        return False
    from difflib import get_close_matches

    return bool(get_close_matches("password", candidates, cutoff=0.8))


def _exports_variables(line: str, variables: Mapping[str, str]) -> bool:
    """Return whether a line is a shell's `export` of variables that have been assigned."""
    words = line.split()
    return words[:1] == ["export"] and set(words[1:]) <= variables.keys()


def _list_mistakes(assignment: Statement, value: str, earlier: Mapping[str, str]) -> Iterator[str]:
    """Yield a remark for each reason why an assignment may not do what it seems to."""
    name = assignment.name
    if assignment.has_open_quote:
        yield "opens a quote that is never closed: close it"
    elif re.search(r"\s[A-Z][A-Z0-9_]*=", " ".join(_split_words(value))):
        yield "has another assignment in its value: close its quote, and end the line"
    if name not in _LISTS and re.search(r"\s#", assignment.bare):
        yield "has a comment that is part of the value: give it a line of its own"
    if earlier.get(name, "") not in ("", value):
        yield "replaces an earlier value of its variable: keep one assignment"
    if name not in _KNOWN_NAMES and not _PROCESS_VARIABLE.fullmatch(name):
        yield f"sets an unknown variable: check its name, or use a flag in {FLAGS_VARIABLE}"
    if name == Flags.password.variable:
        is_expansion = bool(re.fullmatch(r"\$(?:[A-Za-z_]+|[A-Z_][A-Z0-9_]*)", value)) and "'" not in assignment.text
    else:
        is_expansion = any(map(_EXPANSION.match, _split_words(value)))
    if is_expansion and not _explain_unreadable(assignment, value, earlier):
        yield "has a $ or `, which is not expanded: write the value itself"


def _strip_syntax(text: str) -> str:
    """Remove the characters in which two readings of one value can differ."""
    return re.sub(r"""[\s\\'"]""", "", text)


def _split_words(text: str) -> list[str]:
    words = pairwise(["", *split_words(text, _TAKES_VALUE)])
    return [word for previous, word in words if word != _IGNORED_FLAG or previous in _TAKES_VALUE]
