"""The manual page weave(1), from the tables of commands and flags. `script/generate` writes it to deploy/man."""

from weave_py import __version__
from weave_py.cli.commands import GROUPS, PLACEHOLDERS, Command
from weave_py.cli.help import format_usage
from weave_py.shared.arguments.help import append_default
from weave_py.shared.config import flags
from weave_py.shared.config.variables import VARIABLES


def generate_page() -> str:
    """The page in the format of man(7)."""
    lines = [
        f'.TH WEAVE 1 "" "weave_py {__version__}"',
        ".SH NAME",
        r"weave \- mesh overlay network for containers",
        ".SH SYNOPSIS",
        r".B weave \fIcommand\fR [\fIargument\fR ...]",
        ".SH DESCRIPTION",
        "Starts and stops the router of this host, attaches containers to the mesh and shows its state.",
    ]
    for title, commands in GROUPS.items():
        lines.append(f".SH {_escape_text(title).upper()}")
        for command in commands:
            lines += _format_command(command)
    lines += [".SH ARGUMENTS", *(line for name, text in PLACEHOLDERS.items() for line in _format_item(name, text))]
    lines.append(".SH FLAGS OF THE ROUTER")
    lines.append("For weave launch and weaver.")
    for title, group in flags.GROUPS.items():
        lines.append(f".SS {_escape_text(title)}")
        for flag in group:
            default = flag.launch_default or flag.default_text
            details = [f"Default: {default}."] if default else []
            details += [f"Example: {flag.example}."] if flag.example else []
            lines += _format_item(flag.synopsis, f"{flag.help}. {' '.join(details)}")
    lines.append(".SH ENVIRONMENT")
    for variable in VARIABLES:
        default = f" Default: {variable.default}." if variable.default else ""
        lines += _format_item(variable.name, f"{variable.help} ({variable.read_by}).{default}")
    return "\n".join([*lines, ".SH SEE ALSO", "ip(8), bridge(8), nft(8)", ""])


def _format_command(command: Command) -> list[str]:
    usage = format_usage(command, every_option=True).removeprefix("Usage: ")
    lines = [
        f".SS {_escape_text(usage)}",
        _escape_text(command.help[0].upper() + command.help[1:] + "."),
        *map(_escape_text, command.notes),
    ]
    for name, text in command.subcommands.items():
        lines += _format_item(name, text)
    for option in command.options:
        if option.help:
            lines += _format_item(option.synopsis, append_default(option.help, option.default_text))
    lines += [".PP", "Example:", ".PP", ".nf", *(_escape_text(f"    {line}") for line in command.examples), ".fi"]
    return lines


def _format_item(name: str, text: str) -> list[str]:
    return [".TP", rf"\fB{_escape_text(name)}\fR", _escape_text(text).rstrip()]


def _escape_text(text: str) -> str:
    """Escape text for man: no line may begin with a dot or a quote."""
    escaped = text.replace("\\", r"\e").replace("-", r"\-")
    return rf"\&{escaped}" if escaped.startswith((".", "'")) else escaped
