"""The entry point `weave`: parses a command line by the table in `commands.py`, runs the command, and prints errors.

Names, texts and exit codes match Weave Net 2.8, which scripts know. Modules are imported late, so that a command
loads only its own code.
"""

import errno
import gc
import importlib
import io
import os
import sys
from collections.abc import Callable, Sequence

from weave_py.cli.commands import COMMANDS, Command
from weave_py.shared.arguments.parser import Other, Syntax, UsageError, scan_arguments
from weave_py.shared.console.client import CliError, NoRouterError, SynopsisError, find_api_address

_REMOVED_IN_2_0 = {"run", "start", "restart"}
_REMOVED_IN_2_0 |= {f"{verb}-{part}" for verb in ("launch", "stop") for part in ("plugin", "proxy", "router")}
_PROXY_COMMANDS = ("env", "config")
_PROXY_REPLACEMENT = "use 'docker run --network weave', or '-e WEAVE_CIDR=net:default' beside Docker's own network"
_ALIASES = {"--help": "help", "-h": "help", "--version": "version"}
# 128 + SIGINT, as shells report it.
_EXIT_INTERRUPTED = 130


def run(arguments: list[str]) -> int:
    """Run a command and return its exit code."""
    name, *arguments = (arguments[1:] if arguments[:1] == ["--local"] else arguments) or [""]
    if name in _REMOVED_IN_2_0:
        print(f"The 'weave {name}' command has been removed as of Weave Net version 2.0", file=sys.stderr)
        print("Please see release notes for further information", file=sys.stderr)
        return 1
    if name in _PROXY_COMMANDS:
        print(f"'weave {name}' was removed together with the Docker API proxy: {_PROXY_REPLACEMENT}", file=sys.stderr)
        return 1
    command = COMMANDS.get(_ALIASES.get(name, name))
    if command is not None and _asks_for_help(command, arguments):
        command, arguments = COMMANDS["help"], [command.name]
    try:
        if command is None:
            raise UsageError(f"Unknown weave command '{name}'" if name else "")
        operands, keywords = parse_command(command, arguments)
        return load_function(command)(*operands, **keywords)
    except UsageError as error:
        from weave_py.cli.help import format_usage_error

        sys.stderr.write(format_usage_error(error, command, arguments if command else [name]))
        return 1
    except CliError as error:
        if isinstance(error, NoRouterError) and sys.stderr.isatty():
            remedy = "start one with 'weave init', 'weave join' or 'systemctl start weave', or set WEAVE_HTTP_ADDR"
            print(f"No router runs on this host at {find_api_address()}: {remedy}.", file=sys.stderr)
        elif str(error):
            print(error, file=sys.stderr)
        return error.code


def parse_command(command: Command, arguments: Sequence[str]) -> tuple[list[str], dict[str, object]]:
    """The positional and keyword arguments for a command's function. Raises UsageError."""
    scanned = list(scan_arguments(arguments, command.options, Syntax.COMMAND))
    operands = [text for option, text in scanned if isinstance(option, Other)]
    keywords: dict[str, object] = {}
    for option, text in scanned:
        if isinstance(option, Other):
            if option is Other.UNKNOWN_OPTION and not (command.passes_through or (command.reads_stdin and text == "-")):
                raise SynopsisError(f"'weave {command.name}' has no option {text}")
        elif option.only_with and "".join(operands[:1]) not in option.only_with.split(", "):
            users = " and ".join(f"'weave {command.name} {name}'" for name in option.only_with.split(", "))
            raise SynopsisError(f"{option.name} is an option of {users} only")
        elif option.repeated:
            keywords[option.keyword] = [value for other, value in scanned if other is option]
        else:
            keywords[option.keyword] = text if option.value else True
    # In these synopses, optional operands precede the required one, if there is one.
    required = command.operands.rpartition("]")[2].strip(" .")
    if required and not operands:
        raise SynopsisError(f"missing argument {required}")
    if not command.passes_through and "..." not in command.operands:
        for surplus in operands[command.operands.count("<") :]:
            raise SynopsisError(f"unexpected argument {surplus!r}")
    return operands, keywords


def load_function(command: Command) -> Callable[..., int]:
    """Import the function that implements a command."""
    module, _, name = command.function.partition(":")
    function: Callable[..., int] = getattr(importlib.import_module(f"weave_py.{module}"), name)
    return function


def _asks_for_help(command: Command, arguments: Sequence[str]) -> bool:
    """Whether the arguments ask for help. In commands that register a DNS name, `-h` gives that name instead."""
    takes_name = any(option.name == "-h" and (option.help or len(arguments) > 1) for option in command.options)
    return "--help" in arguments or ("-h" in arguments and not takes_name)


def main() -> None:
    """Run the command in `sys.argv` and exit."""
    if sys.stdout is None:
        # The caller has closed it, as with `>&-`.
        sys.stdout = open(os.devnull, "w")  # noqa: SIM115
    # Names from the kernel may be any bytes, and other names may have characters that the locale lacks.
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")
    try:
        code = run(sys.argv[1:])
        sys.stdout.flush()
        # The garbage collection at exit would take a tenth of a short command's time.
        gc.freeze()
        sys.exit(code)
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            print(f"unable to write {error.filename or 'the output'}: {error.strerror}", file=sys.stderr)
        elif not isinstance(error, BrokenPipeError):
            raise
        # Keep the interpreter from flushing to the full disk or the closed pipe again at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        sys.exit(1)
    except KeyboardInterrupt:
        sys.exit(_EXIT_INTERRUPTED)


if __name__ == "__main__":
    main()
