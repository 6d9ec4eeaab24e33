"""Requests to the router's HTTP API, on loopback or a unix socket, and the errors that commands raise."""

import os
import socket
import sys
from collections.abc import Sequence

from weave_py.shared.arguments.parser import UsageError
from weave_py.shared.console.timing import TIMING
from weave_py.shared.http.client import ResponseParser, encode_request

# Importing `typing` would slow down `weave status`.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from weave_py.shared.runtime.report_types import Report

DEFAULT_ADDRESS = "127.0.0.1:6784"
DEFAULT_RUN_DIRECTORY = "/run/weave"
JSON_TYPE = "application/json"
_EXIT_NOT_SERVED = 4
_MAX_PORT = 65535
# Arguments and passwords that are not UTF-8 are sent unchanged.
_RAW_BYTES = "surrogateescape"


class CliError(Exception):
    """An error for the user: one line and an exit code."""

    def __init__(self, text: str, code: int = 1) -> None:
        super().__init__(text)
        self.code = code


class ServerError(CliError):
    """The router has answered with status 500."""


class NoRouterError(CliError):
    """No router listens at the API's address."""


class NotServedError(CliError):
    """The router does not serve this path, because its feature is off."""


class SynopsisError(UsageError):
    """The arguments do not fit the command's usage line. Scripts expect `Usage:` first, as Weave Net printed it."""


def find_api_address() -> str:
    """The address of the API: `host:port`, or the path of a unix socket."""
    return os.environ.get("WEAVE_HTTP_ADDR") or _find_local_socket() or DEFAULT_ADDRESS


def find_password_address() -> str:
    """Like `find_api_address`, but prefer the same router's unix socket: in a pod, TCP cannot change a password."""
    address = find_api_address()
    local = "" if address.startswith("/") else _find_local_socket(os.environ.get("WEAVE_SOCKET", ""))
    return local if local and _is_same_router(address, local) else address


def is_other_router_selected() -> bool:
    """Whether WEAVE_HTTP_ADDR leads to another router than the one in the run directory. Raises CliError."""
    address, local = find_api_address(), _find_local_socket()
    return local not in ("", address) and is_router_running() and not _is_same_router(address, local)


def _is_same_router(*addresses: str) -> bool:
    """Compare the peer names, since even a loopback address may lead to another host, through a port forward."""
    path = build_path("report", format="{{.Router.Name}}")
    return len({call_router("GET", path, address=at) for at in addresses}) == 1


def get_run_directory() -> str:
    """The directory with the router's pid file and socket."""
    return os.path.abspath(os.environ.get("WEAVE_RUN_DIR") or DEFAULT_RUN_DIRECTORY)


def _find_local_socket(path: str = "") -> str:
    """The unix socket of the router in this network namespace, or "". It is preferred because it identifies root."""
    path = path or os.path.join(get_run_directory(), "weaver.sock")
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
    if not port.isdecimal() or int(port) > _MAX_PORT:
        raise CliError(f"WEAVE_HTTP_ADDR {address!r} is neither host:port nor the path of a socket")
    # The name is passed as bytes, because resolving a string would import the IDNA tables.
    name = host.strip("[]").encode() or b"127.0.0.1"
    return socket.create_connection((name, int(port)), timeout)  # type: ignore[arg-type]


def _check_listener(connection: socket.socket, address: str) -> None:
    """Raise CliError if another local user has accepted the connection. Anybody can listen while the router is stopped.

    The owner of the router's directory is its user, if that is not root.
    """
    uid = _find_listener_uid(connection)
    directory = get_run_directory()
    if uid not in (0, os.geteuid(), os.stat(directory).st_uid if os.path.isdir(directory) else 0):
        owner = "an unknown user" if uid is None else f"user {uid}"
        raise CliError(
            f"{owner} listens at {address}, so nothing was sent: "
            "if that is the router, set WEAVE_RUN_DIR to a directory of that user"
        )


def _find_listener_uid(connection: socket.socket) -> int | None:
    """The user at the other end, or None if it is unknown. Another host, which the caller has named, counts as root."""
    import time

    from linux.netlink.sock_diag import find_tcp_peer_uid, get_unix_peer_uid
    from weave_py.shared.http.request_policy import identify_remote_source

    if connection.family == socket.AF_UNIX:
        return get_unix_peer_uid(connection)
    host = connection.getpeername()[0]
    if host != connection.getsockname()[0] and identify_remote_source(host) is not None:
        return 0
    deadline = time.monotonic() + TIMING.request_timeout
    while (uid := find_tcp_peer_uid(connection)) is None and time.monotonic() < deadline:
        time.sleep(0.02)
    return uid


def call_router(
    method: str,
    path: str,
    form: Sequence[tuple[str, str]] = (),
    *,
    accept: str = "*/*",
    timeout: float | None = TIMING.request_timeout,
    address: str = "",
    checks_listener: bool = False,
) -> str:
    """Send a request to the router and return the body. `timeout` is in seconds; None waits without limit.

    A password is always sent with `checks_listener`, which refuses a listener of another local user.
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
            if checks_listener or any(name == "password" for name, _ in form):
                _check_listener(connection, address)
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
        kind = ServerError if response.status == 500 else CliError
        raise kind(text.rstrip("\n") or f"the router answers {response.status} {response.reason}")
    return text


def _explain_not_found(method: str, path: str, body: str) -> str:
    """Return the router's reason for a 404, or the likely ones if it only reports that it has no such route."""
    if body.strip() and not body.startswith("404"):
        return body.strip().splitlines()[0]
    reasons = "an argument is empty, the feature is off, or the router is an earlier release"
    return f"the router does not serve {method} {path.partition('?')[0]}: {reasons}"


def fetch_report(timeout: float = TIMING.request_timeout) -> Report:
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
