"""Generates files from the tables of commands and flags: `script/generate` writes them, a test compares them."""

import textwrap
from collections.abc import Iterable, Sequence
from pathlib import Path

from weave_py.cli import completion, manual
from weave_py.config.flags import GROUPS, VARIABLES, WITHOUT_EFFECT, Flag

_ROOT = Path(__file__).parents[2]
_CONFIGURATION = """# Configuration

<!-- Written by script/generate from weave_py/config/flags.py. -->

Flags of the router, `weaver`. Give them to

- `weave launch`, which passes them on: `weave launch --mtu 8950 192.168.1.11`;
- the systemd unit, in `WEAVE_FLAGS` of `/etc/default/weave`;
- Kubernetes, in `EXTRA_ARGS` of the DaemonSet. Its other variables: [kubernetes.md](kubernetes.md#variables).

`--flag value` and `--flag=value` are the same. Durations have a unit: `90s`, `1h30m`. The flags of `weave-npc` are in
[network-policy.md](network-policy.md#flags), options of commands in `weave COMMAND --help`.
"""


def files() -> dict[str, str]:
    """The files' texts, by path in the repository."""
    return {
        "deploy/completion/weave.bash": completion.bash(),
        "deploy/completion/_weave": completion.zsh(),
        "deploy/completion/weave.fish": completion.fish(),
        "deploy/man/weave.1": manual.page(),
        "docs/configuration.md": configuration(),
    }


def configuration() -> str:
    """docs/configuration.md."""
    parts = [_CONFIGURATION]
    for title, group in GROUPS.items():
        parts.append(f"## {title}\n")
        parts.append(_table(("flag", "default", "example", "meaning"), map(_row, group)))
    parts.append("## Variables\n")
    parts.append("Variables that stand for a flag are named beside it.\n")
    rows = [
        (f"`{one.name}`", one.read_by, _code(one.default), _code(one.example), one.help)
        for one in sorted(VARIABLES, key=lambda one: one.name)
    ]
    parts.append(_table(("variable", "read by", "default", "example", "meaning"), rows))
    parts.append("## Flags of Weave Net without effect\n")
    parts.append("Accepted, so that scripts work. `--awsvpc`, `--token` and `--peer-discovery-url` are refused.\n")
    names = ", ".join(f"`--{name}`" for name in WITHOUT_EFFECT)
    parts.append(textwrap.fill(names, 118, break_on_hyphens=False) + "\n")
    return "\n".join(parts)


def _row(flag: Flag) -> Sequence[str]:
    default = flag.default_text or _code(str(flag.default or ""))
    if flag.launch_default:
        default = f"{default or 'none'}; `weave launch`: {flag.launch_default}"
    value = f" <{flag.value}>" if flag.value else ""
    variable = f". Variable of `weave launch`: `{flag.variable}`" if flag.variable else ""
    return f"`--{flag.name}{value}`", default, _code(flag.example), f"{flag.help}{variable}"


def _code(text: str) -> str:
    return f"`{text}`" if text else ""


def _table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [headings, ["---"] * len(headings), *rows]
    return "".join(f"| {' | '.join(cell.replace('|', chr(92) + '|') for cell in line)} |\n" for line in lines)


if __name__ == "__main__":
    for name, text in files().items():
        path = _ROOT / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
