"""Completion of `weave` for bash, zsh and fish, from the table of commands; `weave completion SHELL` prints it."""

import sys
from collections.abc import Callable, Iterable, Mapping

from weave_py.cli.client import UsageError
from weave_py.cli.commands import COMMANDS, Command

# Commands that print the words for an argument.
_SOURCES: Mapping[str, str] = {
    "<target>": "ip netns list 2>/dev/null | cut -d' ' -f1",
    "<peer_id>": "weave report -f '{{range .Router.Peers}}{{.NickName}} {{end}}' 2>/dev/null | tr ' ' '\\n'",
    "<peer>": "weave status targets 2>/dev/null",
    "<addr>": "echo net:default",
    "<command>": f"printf '%s\\n' {' '.join(COMMANDS)}",
}


def print_script(arguments: list[str]) -> int:
    """`weave completion`."""
    if len(arguments) != 1 or arguments[0] not in _SHELLS:
        raise UsageError("")
    sys.stdout.write(_SHELLS[arguments[0]]())
    return 0


def bash() -> str:
    """For bash: source it, or install it as /etc/bash_completion.d/weave."""
    cases = []
    for command in COMMANDS.values():
        words = [*command.parts, *(name for name, _ in _options(command))]
        words += [f"$({text})" for text in _sources(command)]
        if words:
            cases.append(f'        {command.name}) words="{" ".join(words)}" ;;')
    return f"""# Completion of weave's commands in bash: source this file, or install it in /etc/bash_completion.d.
# Written by script/generate.
_weave() {{
    local word=${{COMP_WORDS[COMP_CWORD]}} words=""
    case ${{COMP_WORDS[1]}} in
{chr(10).join(cases)}
    esac
    if [ "$COMP_CWORD" = 1 ]; then
        words="{" ".join(COMMANDS)} --help --version"
    fi
    mapfile -t COMPREPLY < <(compgen -W "$words" -- "$word")
}}
complete -F _weave weave
"""


def zsh() -> str:
    """For zsh: install it as _weave in a directory of $fpath."""
    cases = []
    for command in COMMANDS.values():
        lines = []
        if command.parts:
            lines += [f"found=({_described(command.parts.items())})", "_describe part found"]
        if command.options or command.name == "launch":
            lines += [f"found=({_described(_options(command))})", "_describe -o option found"]
        lines += [f'compadd -- ${{(f)"$({text})"}}' for text in _sources(command)]
        if lines:
            cases += [f"        {command.name})", *(f"            {line}" for line in lines), "            ;;"]
    return f"""#compdef weave
# Completion of weave's commands in zsh: install this file as _weave in a directory of $fpath.
# Written by script/generate.
_weave() {{
    local -a found
    if (( CURRENT == 2 )); then
        found=({_described((one.name, one.help) for one in COMMANDS.values())})
        _describe command found
        return
    fi
    case $words[2] in
{chr(10).join(cases)}
    esac
}}
if [ "$funcstack[1]" = _weave ]; then
    _weave "$@"
else
    compdef _weave weave
fi
"""


def fish() -> str:
    """For fish: install it as /etc/fish/completions/weave.fish."""
    lines = ["complete -c weave -f"]
    for command in COMMANDS.values():
        lines.append(f"complete -c weave -n __fish_use_subcommand -a {command.name} -d {_quoted(command.help)}")
        here = f"complete -c weave -n '__fish_seen_subcommand_from {command.name}'"
        lines += [f"{here} -a {name} -d {_quoted(text)}" for name, text in command.parts.items()]
        for name, text in _options(command):
            kind = "-l" if name.startswith("--") else "-s"
            lines.append(f"{here} {kind} {name.lstrip('-')} -d {_quoted(text)}")
        lines += [f"{here} -a {_quoted(f'({source})')}" for source in _sources(command)]
    head = "# Completion of weave's commands in fish: install this file as /etc/fish/completions/weave.fish.\n"
    return f"{head}# Written by script/generate.\n" + "\n".join(lines) + "\n"


def _options(command: Command) -> list[tuple[str, str]]:
    """(option, purpose); with those of the router where it is launched."""
    found = [(option.name, option.help) for option in command.options]
    if command.name == "launch":
        from weave_py.config.flags import GROUPS

        found += [(f"--{flag.name}", flag.help) for group in GROUPS.values() for flag in group]
    return found


def _sources(command: Command) -> list[str]:
    return [text for name, text in _SOURCES.items() if name in command.arguments.replace("<router", "")]


def _described(rows: Iterable[tuple[str, str]]) -> str:
    return " ".join(_quoted(f"{name}:{text}") for name, text in rows)


def _quoted(text: str) -> str:
    """One word for any of the shells, in single quotes."""
    return "'" + text.replace("\\", "\\\\").replace("'", '"') + "'"


_SHELLS: Mapping[str, Callable[[], str]] = {"bash": bash, "zsh": zsh, "fish": fish}
