"""Generates files from the commands, flags and types. `script/generate` writes them, and a test compares them."""

import inspect
import re
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, get_args, get_origin, get_type_hints, is_typeddict

from weave_py.arguments.fields import Flag
from weave_py.arguments.help import append_default
from weave_py.cli import commands, completion, manual
from weave_py.cli.help import format_usage
from weave_py.cli.problem_reference import format_problem_reference
from weave_py.config.flags import GROUPS, WITHOUT_EFFECT
from weave_py.config.variables import VARIABLES
from weave_py.npc.settings import NpcSettings
from weave_py.runtime.report_types import Report

_ROOT = Path(__file__).parents[2]
_CHART_FILES = _ROOT / "deploy/helm/weave-net/files"
_JSON_TYPES = {str: "string", int: "integer", float: "number", bool: "boolean", type(None): "null", object: "anything"}
_HEADING = "# {}\n\n<!-- Written by script/generate from weave_py/{}. -->\n\n{}\n"
_CONFIGURATION = """# Configuration

<!-- Written by script/generate from weave_py/config/flags.py. -->

Flags of the router, `weaver`. Give them to

- `weave launch`, which passes them on: `weave launch --mtu 8950 192.168.1.11`;
- every start on a host, by `weave launch` or systemd, in
  [`/etc/default/weave`](../hosts/operating.md#the-hosts-configuration);
- Kubernetes, in `EXTRA_ARGS` of the DaemonSet. Its other variables: [reference](../kubernetes/reference.md#variables).

`--flag value` and `--flag=value` are the same. Durations have a unit: `90s`, `1h30m`. Other pages have the
[flags of `weave-npc`](npc-flags.md) and the [options of commands](commands.md).

`weaver`, and so the systemd unit, does not read `WEAVE_PORT`, `WEAVE_MTU`, `WEAVE_NO_FASTDP` and `WEAVE_STATUS_ADDR`,
and logs a warning if one is set. Any value of `WEAVE_NO_FASTDP` turns fastdp off, even `false`, as in Weave Net.
"""


def generate_files() -> dict[str, str]:
    """The text of each file, by its path in the repository."""
    return {
        "deploy/completion/weave.bash": completion.generate_bash(),
        "deploy/completion/_weave": completion.generate_zsh(),
        "deploy/completion/weave.fish": completion.generate_fish(),
        "deploy/man/weave.1": manual.generate_page(),
        "docs/reference/configuration.md": _generate_configuration(),
        "docs/reference/commands.md": _generate_commands(),
        "docs/reference/npc-flags.md": _generate_npc_flags(),
        "docs/reference/problems.md": format_problem_reference(),
        "docs/reference/report.md": _generate_report(),
        # Scripts load these two from where 0.1.0 had them. A download of a symbolic link would not give the file.
        **{
            f"deploy/monitoring/{name}": (_CHART_FILES / name).read_text() for name in ("alerts.yaml", "dashboard.json")
        },
    }


def _generate_configuration() -> str:
    sections = [_CONFIGURATION]
    for title, group in GROUPS.items():
        sections.append(f"## {title}\n")
        sections.append(_format_table(("flag", "default", "example", "meaning"), map(_format_flag_row, group)))
    sections.append("## Variables\n")
    sections.append("A variable that is equivalent to a flag is listed with that flag.\n")
    rows = [
        (f"`{name}`", read_by, _format_code(default), _format_code(example), meaning)
        for name, read_by, meaning, default, example in sorted(VARIABLES)
    ]
    sections.append(_format_table(("variable", "read by", "default", "example", "meaning"), rows))
    sections.append("## Flags of Weave Net without effect\n")
    refused = ("--awsvpc", "--token", "--peer-discovery-url")
    sections.append("`{}`, `{}` and `{}` are refused. These are accepted, so that scripts work:\n".format(*refused))
    names = ", ".join(f"`{flag.name}`" for flag in WITHOUT_EFFECT if flag.name not in refused)
    sections.append(textwrap.fill(names, 118, break_on_hyphens=False) + "\n")
    return "\n".join(sections)


def _generate_commands() -> str:
    sections = [_HEADING.format("Commands", "cli/commands.py", "`weave help COMMAND` prints the same.")]
    rows = [(f"`{name}`", _escape_text(text)) for name, text in commands.PLACEHOLDERS.items()]
    sections.append(_format_table(("argument", "meaning"), rows))
    for title, group in commands.GROUPS.items():
        sections.append(f"## {title}\n")
        sections += (part for command in group for part in _format_command(command))
    return "\n".join(sections)


def _format_command(command: commands.Command) -> Iterator[str]:
    yield f"### weave {command.name}\n"
    yield textwrap.indent(format_usage(command, every_option=True).removeprefix("Usage: "), "    ") + "\n"
    yield _escape_text("\n".join((f"{command.help[0].upper()}{command.help[1:]}.", *command.notes))) + "\n"
    options = {
        option.synopsis: append_default(option.help, option.default_text) for option in command.options if option.help
    }
    if rows := [(f"`{name}`", _escape_text(text)) for name, text in {**command.subcommands, **options}.items()]:
        yield _format_table(("argument", "meaning"), rows)
    yield "For example:\n\n" + "".join(f"    {line}\n" for line in command.examples)


def _generate_npc_flags() -> str:
    heading = _HEADING.format("Flags of weave-npc", "npc/settings.py", "The variable `EXTRA_ARGS` is appended to them.")
    rows = [(name, default, meaning) for name, default, _, meaning in map(_format_flag_row, NpcSettings.list_flags())]
    return f"{heading}\n{_format_table(('flag', 'default', 'meaning'), rows)}"


def _generate_report() -> str:
    purpose = "The fields of `weave report` and `GET /report`. Most empty lists are `null`, and times follow RFC 3339."
    sections = [_HEADING.format("Fields of the report", "runtime/report_types.py", purpose)]
    objects: list[Any] = [Report]
    for kind in objects:
        comments = dict(re.findall(r"(?m)^    (\w+): .*  # (.*)$", inspect.getsource(kind)))
        rows = [
            (
                f"`{name}`",
                _format_type(hint, objects) + ", optional" * (name in kind.__optional_keys__),
                comments.get(name, ""),
            )
            for name, hint in get_type_hints(kind).items()
        ]
        sections += (f"## {kind.__name__}\n", _format_table(("field", "type", "remark"), rows))
    return "\n".join(sections)


def _format_type(hint: Any, objects: list[Any]) -> str:
    """Describe a type in the terms of JSON, and append the object types that are new."""
    if is_typeddict(hint):
        if hint not in objects:
            objects.append(hint)
        return f"[{hint.__name__}](#{hint.__name__.lower()})"
    parts = [_format_type(argument, objects) for argument in get_args(hint)]
    if get_origin(hint) in (list, dict):
        return f"{'list' if get_origin(hint) is list else 'map'} of {parts[-1]}"
    return " or ".join(parts) or _JSON_TYPES[hint]


def _escape_text(text: str) -> str:
    return text.replace("<", "&lt;")


def _format_flag_row(flag: Flag[Any]) -> Sequence[str]:
    default = _format_code(flag.default_text) if flag.default_text == str(flag.default) else flag.default_text
    if flag.launch_default:
        default = f"{default or 'none'}; `weave launch`: {flag.launch_default}"
    variable = f". Variable of `weave launch`: `{flag.variable}`" if flag.variable else ""
    return f"`{flag.synopsis}`", default, _format_code(flag.example), f"{flag.help}{variable}"


def _format_code(text: str) -> str:
    return f"`{text}`" if text else ""


def _format_table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [headings, ["---"] * len(headings), *rows]
    return "".join(f"| {' | '.join(cell.replace('|', chr(92) + '|') for cell in line)} |\n" for line in lines)


if __name__ == "__main__":
    for name, text in generate_files().items():
        path = _ROOT / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
