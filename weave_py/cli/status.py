"""`weave status, report, version`: shows the router's state."""

import sys
from typing import Any

from weave_py import __version__
from weave_py.cli import terminal
from weave_py.cli.client import CliError, UsageError, api_path, call
from weave_py.cli.commands import COMMANDS

_JSON = "application/json"


def _read(document: str) -> Any:
    import json

    return json.loads(document)


def version(arguments: list[str]) -> int:
    """`weave version`."""
    if arguments:
        raise UsageError("")
    try:
        print("weave", call("GET", api_path("report", format="{{.Version}}"), timeout=2.0))
    except CliError:
        print("weave", __version__)
    return 0


def status(arguments: list[str]) -> int:
    """`weave status`."""
    as_json, watch = "--json" in arguments, "--watch" in arguments
    words = [word for word in arguments if word not in ("--json", "--watch")]
    part = words[0] if words else ""
    if part == "mesh" and len(words) == 3:
        sys.stdout.write(call("GET", api_path("status", *words), accept=_JSON if as_json else "*/*"))
        return 0
    if len(words) > 1 or (part and part not in COMMANDS["status"].parts):
        raise UsageError(f"Invalid 'weave status' sub-command: {' '.join(words)}")
    path = f"/status/{part}" if part else "/status"
    if watch:
        return _watch(path)
    if as_json or part == "agree":
        document = call("GET", path, accept=_JSON)
        if part == "agree":
            return _agree(document, as_json)
        print(document)
        return 0
    text = call("GET", path)
    if part and sys.stdout.isatty() and terminal.show_status(part, _read(call("GET", "/report", accept=_JSON)), text):
        return 0
    sys.stdout.write(text if part else f"\n{text}\n")
    return 0


def _agree(document: str, as_json: bool) -> int:
    """Show whether all peers have the same state; exits with 1 if there are lasting differences."""
    from weave_py.status import agreement

    found = _read(document)
    sys.stdout.write(f"{document}\n" if as_json else agreement.text(found))
    return 0 if found["Agreed"] else 1


def _watch(path: str) -> int:
    """Show the status every second until interrupted."""
    from weave_py.cli import watch

    return watch.run(path, lambda: call("GET", path), sys.stdout)


def report(arguments: list[str]) -> int:
    """`weave report`."""
    if not arguments:
        print(call("GET", "/report", accept=_JSON))
        return 0
    if len(arguments) != 2 or arguments[0] not in ("-f", "--format"):
        raise UsageError("")
    try:
        sys.stdout.write(call("GET", api_path("report", format=arguments[1])))
    except CliError as error:
        if "template execution" in str(error) and sys.stderr.isatty():
            print(error, file=sys.stderr)
            raise CliError(_why_not_filled(arguments[1])) from error
        raise
    return 0


def _why_not_filled(template: str) -> str:
    """Which field or function of a template failed; the router's answer does not say."""
    from weave_py.status.template_fill import ExecutionError, render

    try:
        render(template, _read(call("GET", "/report", accept=_JSON)))
    except ExecutionError as error:
        return f"{error}; 'weave report' shows what there is"
    return ""
