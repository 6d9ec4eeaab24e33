"""Writes flags and peers into the host's configuration, and keeps the rest of that file."""

import os
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from weave_py.cli.setup_systemd import find_environment_file
from weave_py.hosts.membership.statements import MembershipError
from weave_py.shared.arguments.fields import Flag
from weave_py.shared.config.environment_file import scan_statements
from weave_py.shared.config.flags import Flags
from weave_py.shared.config.host_config import FLAGS_VARIABLE, PEERS_VARIABLE, read_config_text, read_host_config
from weave_py.shared.config.key_directory import find_key_directory

# The value of each flag that is set, as it was typed.
FlagTexts = Mapping[Flag[Any], str]


def find_config_file() -> Path:
    """Return the file to write, which is the target of a symbolic link. Raises MembershipError."""
    path = Path(os.environ.get("WEAVE_CONFIG") or find_environment_file(Path("/"))).resolve()
    if path.exists() and not path.is_file():
        raise MembershipError(f"the host's configuration {path} is not a regular file: check WEAVE_CONFIG")
    return path


def find_password_file() -> Path:
    return find_key_directory() / "mesh-password"


def read_configured_flags() -> Flags:
    """Raises ConfigError, FlagError."""
    return Flags(read_host_config(os.environ).list_arguments({}))


def is_set_up(configured: Flags) -> bool:
    """Return whether `weave init` or `weave join` has written this configuration."""
    return configured.password_file == str(find_password_file())


def format_flags(flags: FlagTexts) -> list[str]:
    return [flag.name if not flag.value and text == "true" else f"{flag.name}={text}" for flag, text in flags.items()]


def render_config(flags: FlagTexts, peers: Sequence[str]) -> bytes:
    """Return the configuration with these flags and peers; it is unchanged if it has them. Raises ConfigError."""
    path, configured = find_config_file(), read_configured_flags()
    if path.exists() and (configured.texts, configured.operands) == (flags, list(peers)):
        return path.read_bytes()
    words = format_flags(flags)
    if log_file := read_host_config(os.environ).find_log_file({}):
        words.append(f"--log-file={log_file}")
    text = read_config_text(str(path)) if path.exists() else ""
    return os.fsencode(replace_lists(text, words, peers, keeps_previous=not is_set_up(configured)))


def replace_lists(text: str, flags: Iterable[str], peers: Iterable[str], *, keeps_previous: bool) -> str:
    """Replace the assignments of flags and peers. One stays as a comment with `keeps_previous`, or if it has any."""
    lines = text.removesuffix("\n").split("\n") if text else []
    for statement in reversed(list(scan_statements(text))):
        if statement.name in (FLAGS_VARIABLE, PEERS_VARIABLE):
            span = slice(statement.line - 1, statement.line + statement.text.count("\n"))
            kept = lines[span] if keeps_previous or "#" in statement.text else []
            # Before systemd 254, a backslash continues a comment too.
            lines[span] = ["#" + line.rstrip("\\") for line in kept]
    lines.append(f'{PEERS_VARIABLE}="{" ".join(map(_quote_word, peers))}"')
    lines += [f'{FLAGS_VARIABLE}="', *(f"    {_quote_word(word)}" for word in flags), '"']
    return "".join(f"{line}\n" for line in lines)


def _quote_word(word: str) -> str:
    """Escape a word for the splitting of its list, and then for the double quotes around that list."""
    if not word.isprintable():
        raise MembershipError(f"{word!r} has a control character, which the host's configuration cannot hold")
    return re.sub(r'["\\`$]', r"\\\g<0>", re.sub(r"""[ '"\\#]""", r"\\\g<0>", word))
