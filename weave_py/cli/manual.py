"""The manual page weave(1), from the tables of commands and flags. `script/generate` writes it to deploy/man."""

from weave_py.cli.commands import GROUPS, MEANINGS, Command
from weave_py.cli.help import usage_line


def page() -> str:
    """The page in the format of man(7)."""
    from weave_py.config import flags

    lines = [
        ".TH WEAVE 1",
        ".SH NAME",
        r"weave \- mesh overlay network for containers",
        ".SH SYNOPSIS",
        r".B weave \fIcommand\fR [\fIargument\fR ...]",
        ".SH DESCRIPTION",
        "Starts and stops the router of this host, attaches containers to the mesh and shows its state.",
    ]
    for title, commands in GROUPS.items():
        lines.append(f".SH {_text(title).upper()}")
        for command in commands:
            lines += _command(command)
    lines += [".SH ARGUMENTS", *(line for name, text in MEANINGS.items() for line in _item(name, text))]
    lines.append(".SH FLAGS OF THE ROUTER")
    lines.append("For weave launch and weaver.")
    for title, group in flags.GROUPS.items():
        lines.append(f".SS {_text(title)}")
        for flag in group:
            default = flag.launch_default or flag.default_text or str(flag.default or "")
            more = [f"Default: {default}."] if default else []
            more += [f"Example: {flag.example}."] if flag.example else []
            lines += _item(f"--{flag.name}{f' <{flag.value}>' if flag.value else ''}", f"{flag.help}. {' '.join(more)}")
    lines.append(".SH ENVIRONMENT")
    for variable in flags.VARIABLES:
        default = f" Default: {variable.default}." if variable.default else ""
        lines += _item(variable.name, f"{variable.help} ({variable.read_by}).{default}")
    return "\n".join([*lines, ".SH SEE ALSO", "ip(8), bridge(8), nft(8)", ""])


def _command(command: Command) -> list[str]:
    usage = usage_line(command, every_option=True).removeprefix("Usage: ")
    lines = [f".SS {_text(usage)}", _text(command.help[0].upper() + command.help[1:] + "."), *map(_text, command.notes)]
    for name, text in command.parts.items():
        lines += _item(name, text)
    for option in command.options:
        default = f" (default: {option.default})" if option.default else ""
        lines += _item(f"{option.name} {option.value}".rstrip(), f"{option.help}{default}")
    if command.examples:
        lines += [".PP", "Example:", ".PP", ".nf", *(_text(f"    {example}") for example in command.examples), ".fi"]
    return lines


def _item(name: str, text: str) -> list[str]:
    return [".TP", rf"\fB{_text(name)}\fR", _text(text).rstrip()]


def _text(text: str) -> str:
    """Escape text for man: no line may begin with a dot or a quote."""
    escaped = text.replace("\\", r"\e").replace("-", r"\-")
    return rf"\&{escaped}" if escaped.startswith((".", "'")) else escaped
