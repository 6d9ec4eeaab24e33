"""Answers Docker's calls of the plugin with an error when the router of systemd's service has failed to start.

systemd keeps the plugin's sockets open, and a starting engine runs no container while it waits for a call. It repeats
a call whose connection is closed for 15 s, but accepts an error at once.
"""

import contextlib
import json
import select
import socket
import time
from collections.abc import Collection
from http.server import BaseHTTPRequestHandler

# The quoted name marks the containers that the next router starts.
REFUSAL = """the router of the plugin "weavemesh" cannot start: 'journalctl -u weave' shows why"""
# The engine makes its calls one after the other.
_IDLE_S = 1.0
# The next start may succeed, so a busy engine must not delay it for long.
_LIMIT_S = 10.0


class _RefusingHandler(BaseHTTPRequestHandler):
    timeout = _IDLE_S

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(503)
        self.end_headers()
        self.wfile.write(json.dumps({"Err": REFUSAL}).encode())

    def log_message(self, *_: object) -> None:
        """Keep the reason of the failure as the last line of the log."""


def refuse_calls(listeners: Collection[socket.socket]) -> None:
    """Refuse the waiting calls, and those that follow them."""
    deadline = time.monotonic() + _LIMIT_S
    while time.monotonic() < deadline and (ready := select.select(listeners, [], [], _IDLE_S)[0]):
        with contextlib.suppress(OSError, ValueError), ready[0].accept()[0] as connection:
            _RefusingHandler(connection, "", None)  # type: ignore[arg-type]
