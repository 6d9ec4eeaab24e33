"""The help and the usage errors of `weave` and `weaver`, made from the tables of commands and of router flags."""

import sys
from collections.abc import Iterable, Sequence

from weave_py.cli.commands import COMMANDS, GROUPS, PLACEHOLDERS, Command
from weave_py.shared.arguments.help import format_help, format_options, format_rows, print_help, suggest_spelling
from weave_py.shared.arguments.parser import Option, UsageError
from weave_py.shared.console.client import SynopsisError

# A usage error abbreviates more options than this as `[<option> ...]`.
_MAX_USAGE_OPTIONS = 3

# Words that people try, with the command that does it.
_SYNONYMS = {word: f"status {word}" for word in ("peers", "connections", "targets")}
# These remove state, so a guess must not lead to them.
_DESTRUCTIVE = ("reset", "rmpeer", "rejoin", "forget", "hand-back", "dns-remove", "detach", "hide")


def show_help(name: str | None = None, *ignored: str) -> int:
    if name is not None and name not in COMMANDS:
        raise UsageError(f"Unknown weave command '{name}'")
    print_help(_format_command_help(COMMANDS[name]) if name else _format_overview())
    return 0


def _format_overview() -> str:
    """All commands with their purposes. The first lines, and the six spaces before a command, are Weave Net's."""
    lines = ["Usage:", "", "weave --help | help", "weave <command> --help", "weave --version"]
    for title, commands in GROUPS.items():
        lines += ["", f"{title}:", *(f"      {command.name:<18}{command.help}" for command in commands)]
    return "\n".join([*lines, "", "The router's flags: weave launch --help", ""])


def _format_command_help(command: Command) -> str:
    usage = format_usage(command, every_option=True)
    legend = [f"  {name} = {text}" for name, text in PLACEHOLDERS.items() if name in f"{usage}{command.subcommands}"]
    sections = [format_rows(command.subcommands.items()), format_options("Options", command.options)]
    if command.name == "launch":
        usual, *others = _format_router_flags(launched=True)
        sections = [usual, *sections, *others]
    examples = ["Example:", *(f"  {example}" for example in command.examples)]
    return format_help(f"weave {command.name}", command.help, [usage, *legend], *sections, command.notes, examples)


def format_usage(command: Command, *, every_option: bool = False) -> str:
    options = [f"[{option.synopsis}]{' ...' if option.repeated else ''}" for option in command.options if option.help]
    if len(options) > _MAX_USAGE_OPTIONS and not every_option:
        options = ["[<option> ...]"]
    operands = f"[{' | '.join(command.subcommands)}]" if command.subcommands else command.operands
    return " ".join(filter(None, ("Usage: weave", command.name, *options, operands)))


def format_usage_error(error: UsageError, command: Command | None, arguments: Sequence[str]) -> str:
    """The message for an invalid command line: the mistake, the usage, a spelling suggestion, and where the help is."""
    usage = format_usage(command) if command else "Usage: weave <command> [<argument> ...]"
    lines = [usage, str(error)] if isinstance(error, SynopsisError) and not sys.stderr.isatty() else [str(error), usage]
    lines.append(_suggest_correction(command, arguments))
    lines.append(f"See 'weave {command.name} --help'." if command else "See 'weave --help'.")
    return "".join(f"{line}\n" for line in lines if line)


def _suggest_correction(command: Command | None, arguments: Sequence[str]) -> str:
    for name in (argument.partition("=")[0] for argument in arguments):
        if command is None and name in _SYNONYMS:
            return f"Did you mean '{_SYNONYMS[name]}'?"
        known: Iterable[str] = [other for other in COMMANDS if other not in _DESTRUCTIVE]
        if command is not None:
            known = [option.name for option in command.options] if name.startswith("-") else command.subcommands
        if name not in known and (suggestion := suggest_spelling(name, known)):
            return suggestion
    return ""


def weaver_help() -> str:
    from weave_py.shared.config.flags import WITHOUT_EFFECT

    purpose = "the router of this host, in the foreground ('weave launch' starts it in the background)"
    usage = [
        "Usage: weaver [--<flag>=<value> ...] [<peer> ...]",
        f"  <peer> = {PLACEHOLDERS['<peer>']}; one is enough, the others are discovered",
    ]
    names = " ".join(flag.name for flag in WITHOUT_EFFECT)
    closing = f"Flags of Weave Net that are accepted without effect, or refused: {names}"
    return format_help("weaver", purpose, usage, *_format_router_flags(launched=False), [closing])


def _format_router_flags(*, launched: bool) -> list[list[str]]:
    """The usual flags, then a section for each group, with the defaults of `weave launch` or of `weaver`."""
    from weave_py.shared.config import flags

    sections = []
    others = {title: [flag for flag in group if flag not in flags.USUAL] for title, group in flags.GROUPS.items()}
    for title, group in {"Usual flags": list(flags.USUAL), **others}.items():
        defaults = [(launched and flag.launch_default) or flag.default_text for flag in group]
        options = (Option(flag.name, flag.help, flag.value, text) for flag, text in zip(group, defaults, strict=True))
        sections.append(format_options(title, options))
    return sections
