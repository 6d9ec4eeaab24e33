"""The entry point `weave`: finds the command in the table of `commands.py`, runs it, and prints errors.

Names, texts and exit codes are those of Weave Net 2.8, which scripts know.
"""

import gc
import importlib
import io
import os
import sys
from collections.abc import Callable

from weave_py.cli.client import AbsentError, CliError, UsageError
from weave_py.cli.commands import COMMANDS, Command

_REMOVED = (
    "run",
    "start",
    "restart",
    "launch-plugin",
    "stop-plugin",
    "launch-proxy",
    "stop-proxy",
    "launch-router",
    "stop-router",
)
# 128 + SIGINT, as shells report it.
_EXIT_INTERRUPTED = 130
_PROXY = ("env", "config")
_INSTEAD = "use 'docker run --network weave', or '-e WEAVE_CIDR=net:default' beside Docker's own network"
_ALIASES = {"--help": "help", "-h": "help", "--version": "version"}


def run(arguments: list[str]) -> int:
    """Run a command; returns the exit code."""
    words = arguments[1:] if arguments[:1] == ["--local"] else arguments
    name, rest = (_ALIASES.get(words[0], words[0]), words[1:]) if words else ("", [])
    if name in _REMOVED:
        print(f"The 'weave {name}' command has been removed as of Weave Net version 2.0", file=sys.stderr)
        print("Please see release notes for further information", file=sys.stderr)
        return 1
    if name in _PROXY:
        print(f"'weave {name}' went with the Docker API proxy: {_INSTEAD}", file=sys.stderr)
        return 1
    command = COMMANDS.get(name)
    if command is not None and _asks_for_help(command, rest):
        # Imported late: most commands need no help texts.
        from weave_py.cli import help as help_text

        return help_text.show([name])
    try:
        if command is None:
            raise UsageError(f"Unknown weave command '{name}'" if name else "")
        return function(command)(rest)
    except UsageError as error:
        from weave_py.cli import help as help_text

        sys.stderr.write(help_text.wrong_usage(command, name, rest, str(error)))
        return 1
    except CliError as error:
        if str(error):
            print(error, file=sys.stderr)
        if isinstance(error, AbsentError):
            from weave_py.cli import terminal

            terminal.hint("No router runs on this host: 'weave launch' starts one.")
        return error.code


def function(command: Command) -> Callable[[list[str]], int]:
    """The function of a command. Imported late, so that a command does not wait for the code of others."""
    module, _, name = command.run.partition(":")
    found: Callable[[list[str]], int] = getattr(importlib.import_module(f"weave_py.cli.{module}"), name)
    return found


def _asks_for_help(command: Command, words: list[str]) -> bool:
    """Whether the words ask for help. In commands that register a name, `-h` is another option."""
    return "--help" in words or ("-h" in words and all(option.name != "-h" for option in command.options))


def main() -> None:
    """The command line."""
    # Names from the kernel are any bytes, and the locale may lack characters of other names.
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")
    try:
        code = run(sys.argv[1:])
        sys.stdout.flush()
        # The search for garbage at exit would take a tenth of a short command.
        gc.freeze()
        sys.exit(code)
    except BrokenPipeError:
        # The reader has closed the pipe; keep the interpreter from flushing again at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        sys.exit(1)
    except KeyboardInterrupt:
        sys.exit(_EXIT_INTERRUPTED)


if __name__ == "__main__":
    main()
