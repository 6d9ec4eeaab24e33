"""`weave status, report, version`: shows the router's state. Imports are late, to keep `weave status` fast."""

import sys

from weave_py import __version__
from weave_py.cli.commands import COMMANDS
from weave_py.shared.arguments.parser import UsageError
from weave_py.shared.console.client import (
    JSON_TYPE,
    CliError,
    ServerError,
    SynopsisError,
    build_path,
    call_router,
    fetch_report,
)
from weave_py.shared.console.timing import TIMING

# More hosts would push the overview off the screen.
_MAX_OVERVIEW_HOSTS = 20


def show_version() -> int:
    try:
        print("weave", call_router("GET", build_path("report", format="{{.Version}}"), timeout=TIMING.probe_timeout))
    except CliError:
        print("weave", __version__)
    return 0


def show_status(subcommand: str = "", *nodes: str, as_json: bool = False, watch: bool = False) -> int:
    is_pair = subcommand == "mesh" and len(nodes) == 2
    if (nodes and not is_pair) or (subcommand and subcommand not in COMMANDS["status"].subcommands):
        raise UsageError(f"Invalid 'weave status' sub-command: {' '.join((subcommand, *nodes))}")
    path = f"/status/{subcommand}" if subcommand else "/status"
    if is_pair:
        path = build_path("status", "mesh", *nodes)
    elif subcommand == "mesh" and sys.stdout.isatty():
        path += "?terminal=true"
    if watch:
        from weave_py.cli.watch import watch_json, watch_status

        return watch_json(path) if as_json else watch_status(path)
    if is_pair:
        sys.stdout.write(call_router("GET", path, accept=JSON_TYPE if as_json else "*/*"))
        return 0
    if subcommand == "agree":
        return _show_agreement(call_router("GET", path, accept=JSON_TYPE), as_json)
    if as_json:
        print(call_router("GET", path, accept=JSON_TYPE))
        return 0
    if subcommand == "peers" and sys.stdout.isatty() and _show_hosts():
        return 0
    text = call_router("GET", path)
    if subcommand and sys.stdout.isatty():
        from weave_py.shared.console.terminal import print_status_table

        if print_status_table(subcommand, fetch_report(), text):
            return 0
    if not subcommand and sys.stdout.isatty():
        _show_hosts(_MAX_OVERVIEW_HOSTS)
    sys.stdout.write(text if subcommand else f"\n{text}\n")
    return 0


def _show_hosts(limit: int = sys.maxsize) -> bool:
    """Print the table of hosts. Returns False if the router has none."""
    from weave_py.shared.console.hosts_table import fetch_hosts, print_hosts

    hosts = fetch_hosts()
    if len(hosts) > limit:
        print(f"'weave status peers' lists the {len(hosts)} hosts.")
    elif hosts:
        print_hosts(hosts, fetch_report())
    return bool(hosts)


def _show_agreement(response: str, as_json: bool) -> int:
    """Show whether all peers have the same state. Returns 1 if there are lasting differences."""
    import json

    from weave_py.router.agreement import gossip
    from weave_py.shared.runtime.report_types import AgreementReport

    report: AgreementReport = json.loads(response)
    sys.stdout.write(f"{response}\n" if as_json else gossip.format_agreement(report))
    return 0 if report["Agreed"] else 1


def show_report(*, template: str | None = None, bundle: bool = False, output: str | None = None) -> int:
    if bundle and template is not None:
        raise SynopsisError("--bundle and -f exclude each other")
    if output is not None and not (bundle and output):
        raise SynopsisError("--output needs a file name, and --bundle")
    if bundle:
        from weave_py.cli.bundle import write_bundle

        return write_bundle(output or "")
    if template is None:
        print(call_router("GET", "/report", accept=JSON_TYPE))
        return 0
    try:
        sys.stdout.write(call_router("GET", build_path("report", format=template)))
    except ServerError as error:
        if sys.stderr.isatty():
            print(error, file=sys.stderr)
            raise CliError(_explain_template_error(template)) from error
        raise
    return 0


def _explain_template_error(template: str) -> str:
    """Render the template locally to find the field or function that failed, which the router does not report."""
    from weave_py.shared.runtime.template_exec import ExecutionError, render_template

    try:
        render_template(template, fetch_report())
    except ExecutionError as error:
        return f"{error}; 'weave report' shows all fields"
    return ""
