"""The argument parser of `weave`, `weaver` and `weave-npc`, driven by a table of options.

Options may stand before, between and after the operands, and `--name value` equals `--name=value`. An option that takes
no value is a switch. `Syntax` lists how the programs differ, which scripts and manifests rely on.
"""

from collections.abc import Container, Iterable, Iterator, Sequence
from enum import Enum


class UsageError(Exception):
    """The command line is invalid. The text is one line."""


class MissingValueError(UsageError):
    def __init__(self, option_name: str) -> None:
        super().__init__(f"{option_name} needs a value")
        self.option_name = option_name


class Syntax(Enum):
    """The spelling rules of a program."""

    # `weave`: names are exact, a switch takes no value, and a switch is never the value of another option.
    COMMAND = 1
    # `weaver`, like Go's flag package: `-name` equals `--name`, `--switch=false` is valid, and `--` ends the options.
    GO = 2
    # `weave-npc`: names as in Go. `--switch false` is valid too, and a separate value must not look like an option.
    NPC = 3


class Other(Enum):
    """An argument that is not in the table."""

    OPERAND = 1
    UNKNOWN_OPTION = 2


class Option:
    """An option. `value` names its value in the help, and is empty for a switch. Without `help` it is not listed."""

    def __init__(self, name: str, help: str, value: str, default_text: str = "", aliases: Sequence[str] = ()) -> None:
        self.name, self.help, self.value, self.default_text, self.aliases = name, help, value, default_text, aliases

    @property
    def synopsis(self) -> str:
        """The option as the help shows it: `--port <port>`."""
        return f"{self.name} <{self.value}>" if self.value else self.name


def scan_arguments[OptionT: Option](
    arguments: Iterable[str], options: Iterable[OptionT], syntax: Syntax
) -> Iterator[tuple[OptionT | Other, str]]:
    """Yield each option with its value ("true" for a bare switch), and each other argument as it was typed.

    Raises MissingValueError.
    """
    exact = syntax is Syntax.COMMAND
    by_name = {name if exact else name.lstrip("-"): opt for opt in options for name in (opt.name, *opt.aliases)}
    switches = {name for name, option in by_name.items() if not option.value}
    remaining = list(arguments)
    while remaining:
        argument = remaining.pop(0)
        if syntax is Syntax.GO and argument == "--":
            yield from ((Other.OPERAND, operand) for operand in remaining)
            return
        name, equals, value = argument.partition("=")
        option = by_name.get(name if exact else name.lstrip("-"))
        if not argument.startswith("-") or (argument == "-" and not exact):
            yield Other.OPERAND, argument
        elif option is None or (exact and equals and not option.value):
            yield Other.UNKNOWN_OPTION, argument
        elif equals:
            yield option, value
        elif (option.value or syntax is Syntax.NPC) and (index := _find_value(remaining, switches, syntax)) is not None:
            yield option, remaining.pop(index)
        elif option.value:
            raise MissingValueError(option.name)
        else:
            yield option, "true"


def _find_value(remaining: Sequence[str], switches: Container[str], syntax: Syntax) -> int | None:
    """The index of an option's value among the arguments after the option; None if there is no value."""
    for index, argument in enumerate(remaining):
        if syntax is Syntax.NPC and argument.startswith("-") and argument != "-" and not argument[1:].isdecimal():
            return None
        if syntax is not Syntax.COMMAND or argument not in switches:
            return index
    return None
