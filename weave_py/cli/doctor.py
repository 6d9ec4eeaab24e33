"""`weave doctor`: finds problems of this host and of the mesh, with their remedies."""

import os
import sys
import time
from pathlib import Path

from linux.sockets import list_ip_listeners
from mesh.fwmark import set_mark
from weave_py.cli.lifecycle import DEFAULT_PORT, find_db_prefix, has_router_died, is_unit_restarting
from weave_py.router.bridge.find import find_bridge
from weave_py.router.daemon import examine
from weave_py.shared.arguments.fields import ExpectedError
from weave_py.shared.config.flags import Flags
from weave_py.shared.config.values import parse_port
from weave_py.shared.console.client import CliError, SynopsisError, fetch_report, find_api_address
from weave_py.shared.console.terminal import print_hint, print_result
from weave_py.shared.console.timing import TIMING
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.finding import choose_exit_code
from weave_py.shared.runtime.report_types import Report
from weave_py.shared.store.last_start import read_record

_KUBERNETES_SUBJECTS = ("pods", "cluster", "policy")


def _await_report(mesh_port: int) -> Report | None:
    """Return the router's report, if it answers in time. During a planned restart, only the mesh's port stays open."""
    deadline = time.monotonic() + TIMING.report_timeout
    while True:
        try:
            return fetch_report(TIMING.report_timeout)
        except CliError:
            if time.monotonic() >= deadline or not list_ip_listeners("tcp", mesh_port):
                return None
        time.sleep(TIMING.start_poll_interval)


def diagnose(
    *, fix: bool = False, verbose: bool = False, db_prefix: str = "", port: str = "", as_json: bool = False
) -> int:
    """Run all checks. Returns 1 if a problem remains, else 3 if a check could not run. Raises CliError."""
    if port and not port.isdecimal():
        raise SynopsisError(f"--port: expected a number, got {port!r}")
    try:
        mesh_port = parse_port(port) if port else DEFAULT_PORT
    except ExpectedError, ValueError:
        raise CliError(f"weave doctor: --port: expected a port from 1 to 65534, got {port!r}") from None
    is_root = os.geteuid() == 0
    if fix and not is_root:
        raise CliError("'weave doctor --fix' changes this host: run it as root")
    db_prefix = db_prefix or find_db_prefix()
    # The checks must find the routes that the router's packets take.
    if (start := read_record(db_prefix)) and start.flags:
        given = (Flags.fwmark.name, Flags.key_file.name, Flags.accept_routes.name)
        set_mark(Flags([f"{name}={text}" for name, text in start.flags.items() if name in given]).router_mark)
    if service_fails := is_unit_restarting():
        print("systemd is restarting the service: 'journalctl -u weave' shows why it has ended", file=sys.stderr)

    def run_checks() -> examine.CheckResult:
        report = _await_report(mesh_port)
        return examine.run_checks(
            CheckedHost(
                report,
                bridge=find_bridge(),
                port=mesh_port,
                control=find_api_address(),
                prefix=db_prefix,
                files=Path(os.environ.get("HOST_ROOT") or "/"),
                root=is_root,
                status=os.environ.get("WEAVE_STATUS_ADDR", CheckedHost().status),
                router_died=report is None and (service_fails or has_router_died()),
                service_fails=service_fails,
                verbose=verbose or as_json,
            )
        )

    result = run_checks()
    repairs = examine.apply_fixes(result.findings) if fix else []
    document = examine.build_document(run_checks() if repairs else result, repairs)
    # Scripts parse the text, so only a terminal gets the short form.
    is_piped = not sys.stdout.isatty()
    hidden = () if result.on_kubernetes or is_piped else _KUBERNETES_SUBJECTS
    print_result(examine.format_document(document, verbose=verbose or is_piped, hidden=hidden), document, as_json)
    if document["Findings"] and not as_json:
        print_hint("Next: apply the remedies above, then run 'weave doctor' again.")
    # Before a launch there is no router to check. One that has died or does not answer is a finding.
    has_gaps = any(reason != examine.NO_ROUTER for reason in document["NotChecked"].values())
    return choose_exit_code((row["Code"] for row in document["Findings"]), has_gaps=has_gaps)
