"""Requests to the router's HTTP API, on loopback or a unix socket, and the errors that commands raise."""

import os
import socket
import sys
from collections.abc import Sequence

from weave_py.arguments.parser import UsageError
from weave_py.cli.timing import TIMING
from weave_py.http.client import ResponseParser, encode_request

# Importing `typing` would slow down `weave status`.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from weave_py.status.report_types import Report

DEFAULT_ADDRESS = "127.0.0.1:6784"
JSON_TYPE = "application/json"
_EXIT_NOT_SERVED = 4
# Arguments and passwords that are not UTF-8 are sent unchanged.
_RAW_BYTES = "surrogateescape"


class CliError(Exception):
    """An error for the user: one line and an exit code."""

    def __init__(self, text: str, code: int = 1) -> None:
        super().__init__(text)
        self.code = code


class NoRouterError(CliError):
    """No router listens at the API's address."""


class NotServedError(CliError):
    """The router does not serve this path, because its feature is off."""


class SynopsisError(UsageError):
    """The arguments do not fit the command's usage line. Scripts expect `Usage:` first, as Weave Net printed it."""


def find_api_address() -> str:
    """The address of the API: `host:port`, or the path of a unix socket."""
    return os.environ.get("WEAVE_HTTP_ADDR") or _find_local_socket() or DEFAULT_ADDRESS


def _find_local_socket() -> str:
    """The unix socket of the router in this network namespace, or "". It is preferred because it identifies root."""
    path = os.path.join(os.environ.get("WEAVE_RUN_DIR", "/run/weave"), "weaver.sock")
    try:
        with socket.socket(socket.AF_UNIX) as probe:
            probe.settimeout(TIMING.probe_timeout)
            probe.connect(path)
            # The pid is the first of the three 32-bit fields of `struct ucred`.
            pid = int.from_bytes(probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)[:4], sys.byteorder)
        return path if os.path.samefile(f"/proc/{pid}/ns/net", "/proc/self/ns/net") else ""
    except OSError:
        return ""


def build_path(*segments: str, **query: str) -> str:
    """A path of the API with quoted segments. A slash is quoted too, so a CIDR is given as two segments."""
    from urllib.parse import quote, urlencode

    path = "/" + "/".join(quote(segment, safe=":", errors=_RAW_BYTES) for segment in segments)
    return f"{path}?{urlencode(query, errors=_RAW_BYTES)}" if query else path


def _open_connection(address: str, timeout: float | None) -> socket.socket:
    if address.startswith("/"):
        connection = socket.socket(socket.AF_UNIX)
        connection.settimeout(timeout)
        connection.connect(address)
        return connection
    host, _, port = address.rpartition(":")
    if not port.isdecimal():
        raise CliError(f"WEAVE_HTTP_ADDR {address!r} is neither host:port nor the path of a socket")
    # The name is passed as bytes, because resolving a string would import the IDNA tables.
    name = host.strip("[]").encode() or b"127.0.0.1"
    return socket.create_connection((name, int(port)), timeout)  # type: ignore[arg-type]


def _check_listener(connection: socket.socket) -> None:
    """Raise CliError if another user has accepted the connection. Anybody can listen while the router is stopped."""
    import time

    from linux.netlink.sock_diag import find_tcp_peer_uid

    deadline = time.monotonic() + TIMING.request_timeout
    while (uid := find_tcp_peer_uid(connection)) is None and time.monotonic() < deadline:
        time.sleep(0.02)
    if uid not in (0, os.geteuid()):
        owner = "an unknown user" if uid is None else f"user {uid}"
        raise CliError(
            f"{owner} listens at {DEFAULT_ADDRESS}, so the password was not sent: "
            "if that is the router, set WEAVE_HTTP_ADDR to its unix socket or to localhost:6784"
        )


def call_router(
    method: str,
    path: str,
    form: Sequence[tuple[str, str]] = (),
    *,
    accept: str = "*/*",
    timeout: float | None = TIMING.request_timeout,
    address: str = "",
) -> str:
    """Send a request to the router and return the body. `timeout` is in seconds; None waits without limit.

    Raises CliError with the router's error text, NotServedError, or NoRouterError.
    """
    address = address or find_api_address()
    headers = {"Host": "localhost" if address.startswith("/") else address, "Accept": accept}
    body = b""
    if form:
        from urllib.parse import urlencode

        body = urlencode(form, errors=_RAW_BYTES).encode()
        headers["Content-Type"] = "application/x-www-form-urlencoded"
    response = ResponseParser()
    try:
        with _open_connection(address, timeout) as connection:
            if address == DEFAULT_ADDRESS and any(name == "password" for name, _ in form):
                _check_listener(connection)
            connection.sendall(encode_request(method, path, headers, body))
            while not response.complete:
                response.feed(connection.recv(1 << 16))
    except (ConnectionRefusedError, FileNotFoundError) as error:
        raise NoRouterError("weave container is not present. Have you launched it?") from error
    except (OSError, ValueError) as error:
        raise CliError(f"the router at {address} does not answer: {error}") from error
    text = response.body.decode("utf-8", "replace")
    if response.status == 404:
        raise NotServedError(_explain_not_found(method, path, text), _EXIT_NOT_SERVED)
    if response.status >= 300:
        raise CliError(text.rstrip("\n") or f"the router answers {response.status} {response.reason}")
    return text


def _explain_not_found(method: str, path: str, body: str) -> str:
    """The router's reason for a 404, or the likely ones if it only says that it has no such route."""
    if body.strip() and not body.startswith("404"):
        return body.strip().splitlines()[0]
    reasons = "an argument is empty, the feature is off, or the router is an earlier release"
    return f"the router does not serve {method} {path.partition('?')[0]}: {reasons}"


def fetch_report(timeout: float = TIMING.request_timeout) -> "Report":
    """The router's report. Raises CliError."""
    import json

    report: Report = json.loads(call_router("GET", "/report", accept=JSON_TYPE, timeout=timeout))
    return report


def is_router_running(address: str = "") -> bool:
    try:
        call_router("GET", "/status", timeout=TIMING.probe_timeout, address=address)
    except CliError:
        return False
    return True
