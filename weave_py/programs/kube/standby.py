"""Answers readiness probes for a new pod that waits for the end of the node's old one.

With `maxSurge` in its update strategy a DaemonSet stops the old pod once the new one is ready. Both use the node's
network. If the old router answers the probe's address, nothing is needed; else this module answers.
Source: Kubernetes, "Perform a Rolling Update on a DaemonSet".
"""

import contextlib
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread


class _Ready(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = b"ready to take over\n"
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        """Do not log probes."""


@contextlib.contextmanager
def standing_by(address: str) -> Iterator[None]:
    """Answer probes at `host:port`, unless it is empty or the old router answers there."""
    host, _, port = address.rpartition(":")
    try:
        server = ThreadingHTTPServer((host, int(port)), _Ready) if port else None
    except OSError:
        server = None
    if server is None:
        yield
        return
    thread = Thread(target=server.serve_forever, args=(0.02,), daemon=True)
    thread.start()
    try:
        yield
    finally:
        server.shutdown()
        server.server_close()
        thread.join()
