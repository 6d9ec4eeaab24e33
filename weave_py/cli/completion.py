"""Completion of `weave` for bash, zsh and fish, from the table of commands; `weave completion SHELL` prints it."""

import sys
from collections.abc import Callable, Iterable, Mapping

from weave_py.cli.commands import COMMANDS, Command
from weave_py.shared.console.client import SynopsisError

# Shell commands that print the candidates for an operand.
_CANDIDATE_COMMANDS: Mapping[str, str] = {
    "<target>": "ip netns list 2>/dev/null | cut -d' ' -f1",
    "<peer_id>": "weave report -f '{{range .Router.Peers}}{{.NickName}} {{end}}' 2>/dev/null | tr ' ' '\\n'",
    "<peer>": "weave status targets 2>/dev/null",
    "<addr>": "echo net:default",
    "<command>": f"printf '%s\\n' {' '.join(COMMANDS)}",
}


def print_script(shell: str) -> int:
    if shell not in _GENERATORS:
        raise SynopsisError(f"unknown shell {shell!r}")
    sys.stdout.write(_GENERATORS[shell]())
    return 0


def generate_bash() -> str:
    """Return the script for bash: source it, or install it as /etc/bash_completion.d/weave."""
    cases = []
    for command in COMMANDS.values():
        candidates = [*command.subcommands, *(name for name, _ in _list_options(command))]
        candidates += [f"$({text})" for text in _list_candidate_commands(command)]
        if candidates:
            cases.append(f'        {command.name}) words="{" ".join(candidates)}" ;;')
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


def generate_zsh() -> str:
    """Return the script for zsh: install it as _weave in a directory of $fpath."""
    cases = []
    for command in COMMANDS.values():
        lines = []
        if command.subcommands:
            lines += [f"found=({_format_descriptions(command.subcommands.items())})", "_describe part found"]
        if command.options or command.name == "launch":
            lines += [f"found=({_format_descriptions(_list_options(command))})", "_describe -o option found"]
        lines += [f'compadd -- ${{(f)"$({text})"}}' for text in _list_candidate_commands(command)]
        if lines:
            cases += [f"        {command.name})", *(f"            {line}" for line in lines), "            ;;"]
    return f"""#compdef weave
# Completion of weave's commands in zsh: install this file as _weave in a directory of $fpath.
# Written by script/generate.
_weave() {{
    local -a found
    if (( CURRENT == 2 )); then
        found=({_format_descriptions((command.name, command.help) for command in COMMANDS.values())})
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


def generate_fish() -> str:
    """Return the script for fish: install it as /etc/fish/completions/weave.fish."""
    lines = ["complete -c weave -f"]
    for command in COMMANDS.values():
        lines.append(f"complete -c weave -n __fish_use_subcommand -a {command.name} -d {_quote_word(command.help)}")
        prefix = f"complete -c weave -n '__fish_seen_subcommand_from {command.name}'"
        lines += [f"{prefix} -a {name} -d {_quote_word(text)}" for name, text in command.subcommands.items()]
        for name, text in _list_options(command):
            kind = "-l" if name.startswith("--") else "-s"
            lines.append(f"{prefix} {kind} {name.lstrip('-')} -d {_quote_word(text)}")
        lines += [f"{prefix} -a {_quote_word(f'({source})')}" for source in _list_candidate_commands(command)]
    head = "# Completion of weave's commands in fish: install this file as /etc/fish/completions/weave.fish.\n"
    return f"{head}# Written by script/generate.\n" + "\n".join(lines) + "\n"


def _list_options(command: Command) -> list[tuple[str, str]]:
    """Return each option's name and help. For `launch`, the router's flags are included."""
    from weave_py.shared.config.flags import FLAGS

    options = (*command.options, *(FLAGS if command.name == "launch" else ()))
    return [(option.name, option.help) for option in options if option.help]


def _list_candidate_commands(command: Command) -> list[str]:
    return [text for placeholder, text in _CANDIDATE_COMMANDS.items() if placeholder in command.operands]


def _format_descriptions(rows: Iterable[tuple[str, str]]) -> str:
    return " ".join(_quote_word(f"{name}:{text}") for name, text in rows)


def _quote_word(text: str) -> str:
    """Quote a text as one word for any of the three shells."""
    return "'" + text.replace("\\", "\\\\").replace("'", '"') + "'"


_GENERATORS: Mapping[str, Callable[[], str]] = {"bash": generate_bash, "zsh": generate_zsh, "fish": generate_fish}
