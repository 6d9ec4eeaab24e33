"""Generates files from the tables of commands and flags. `script/generate` writes them, and a test compares them."""

import textwrap
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from weave_py.arguments.fields import Flag
from weave_py.cli import completion, manual
from weave_py.config.flags import GROUPS, WITHOUT_EFFECT
from weave_py.config.variables import VARIABLES

_ROOT = Path(__file__).parents[2]
_CONFIGURATION = """# Configuration

<!-- Written by script/generate from weave_py/config/flags.py. -->

Flags of the router, `weaver`. Give them to

- `weave launch`, which passes them on: `weave launch --mtu 8950 192.168.1.11`;
- every start on a host, by `weave launch` or systemd, in [`/etc/default/weave`](operating.md#the-hosts-configuration);
- Kubernetes, in `EXTRA_ARGS` of the DaemonSet. Its other variables: [reference](kubernetes-reference.md#variables).

`--flag value` and `--flag=value` are the same. Durations have a unit: `90s`, `1h30m`. The flags of `weave-npc` are in
[network-policy.md](network-policy.md#flags), options of commands in `weave COMMAND --help`.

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
        "docs/configuration.md": _generate_configuration(),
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
