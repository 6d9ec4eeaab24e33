"""Requests to the router's HTTP API, on loopback or a unix socket; and the errors of the command line.

It writes HTTP/1.0 itself, since importing the standard library's client takes longer than most commands.
"""

import os
import socket
import struct
from collections.abc import Sequence

NOT_SERVED = 4
DEFAULT_ADDRESS = "127.0.0.1:6784"
# Arguments and passwords that are not UTF-8 are sent as they are.
_RAW_BYTES = "surrogateescape"
# Process, user and group of a unix socket's peer.
_CREDENTIALS = struct.Struct("=iII")


class CliError(Exception):
    """An error for people: one line and an exit code."""

    def __init__(self, text: str, code: int = 1) -> None:
        super().__init__(text)
        self.code = code


class AbsentError(CliError):
    """No router answers."""


class NotServedError(CliError):
    """The router does not have this path: the service for it is off."""


class UsageError(Exception):
    """A wrong command line: the text, if any, is followed by the usage."""


def control_address() -> str:
    """The address of the API: `host:port`, or the path of a unix socket."""
    return os.environ.get("WEAVE_HTTP_ADDR") or _own_socket() or DEFAULT_ADDRESS


def _own_socket() -> str:
    """The unix socket of the router in this network namespace, which recognises root; empty if there is none."""
    path = os.path.join(os.environ.get("WEAVE_RUN_DIR", "/run/weave"), "weaver.sock")
    try:
        with socket.socket(socket.AF_UNIX) as probe:
            probe.settimeout(2.0)
            probe.connect(path)
            credentials = probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        router = os.stat(f"/proc/{_CREDENTIALS.unpack(credentials)[0]}/ns/net")
        return path if os.path.samestat(router, os.stat("/proc/self/ns/net")) else ""
    except OSError:
        return ""


def api_path(*parts: str, **query: str) -> str:
    """A path of the API with quoted parts; the colon of identifiers and the slash of CIDRs stay."""
    from urllib.parse import quote, urlencode

    joined = "/" + "/".join(quote(part, safe=":/", errors=_RAW_BYTES) for part in parts)
    return f"{joined}?{urlencode(query, errors=_RAW_BYTES)}" if query else joined


def _connect(address: str, timeout: float | None) -> socket.socket:
    if address.startswith("/"):
        connection = socket.socket(socket.AF_UNIX)
        connection.settimeout(timeout)
        connection.connect(address)
        return connection
    host, _, port = address.rpartition(":")
    if not port.isdecimal():
        raise CliError(f"WEAVE_HTTP_ADDR {address!r} is neither host:port nor the path of a socket")
    # As bytes, since resolving a text would import the tables for international names.
    name = host.strip("[]").encode() or b"127.0.0.1"
    return socket.create_connection((name, int(port)), timeout)  # type: ignore[arg-type]


def _ask(connection: socket.socket, request: bytes) -> tuple[int, str, bytes]:
    """Status, its text and the body of the response. Raises OSError, and ValueError if it is malformed."""
    connection.sendall(request)
    parts = []
    while part := connection.recv(1 << 16):
        parts.append(part)
    head, end, body = b"".join(parts).partition(b"\r\n\r\n")
    line, *headers = head.decode("latin-1").split("\r\n")
    version, _, rest = line.partition(" ")
    if not end or not version.startswith("HTTP/1"):
        raise ValueError("the answer is not HTTP")
    for header in headers:
        name, _, value = header.partition(":")
        if name.lower() == "content-length" and int(value) != len(body):
            raise ValueError("the answer is truncated")
    status, _, phrase = rest.partition(" ")
    return int(status), phrase, body


def call(
    method: str,
    path: str,
    form: Sequence[tuple[str, str]] = (),
    *,
    accept: str = "*/*",
    timeout: float | None = 30.0,
    address: str = "",
) -> str:
    """Send a request to the router. Raises CliError with the router's error text, or AbsentError if none runs.

    `timeout` in seconds; by default there is none.
    """
    address = address or control_address()
    host = "localhost" if address.startswith("/") else address
    lines = [f"{method} {path} HTTP/1.0", f"Host: {host}", f"Accept: {accept}"]
    body = ""
    if form:
        from urllib.parse import urlencode

        body = urlencode(form, errors=_RAW_BYTES)
        lines += ["Content-Type: application/x-www-form-urlencoded", f"Content-Length: {len(body)}"]
    try:
        with _connect(address, timeout) as connection:
            status, phrase, answer = _ask(connection, "\r\n".join([*lines, "", body]).encode())
    except (ConnectionRefusedError, FileNotFoundError) as error:
        raise AbsentError("weave container is not present. Have you launched it?") from error
    except (OSError, ValueError) as error:
        raise CliError(f"the router at {address} does not answer: {error}") from error
    if status == 404:
        raise NotServedError("", NOT_SERVED)
    text = answer.decode("utf-8", "replace")
    if status >= 300:
        raise CliError(text.rstrip("\n") or f"the router answers {status} {phrase}")
    return text


def running(address: str = "") -> bool:
    """Whether a router answers."""
    try:
        call("GET", "/status", timeout=2.0, address=address)
    except CliError:
        return False
    return True
