"""A TCP service that shows from which address a connection reaches a pod."""

import contextlib
import socket
import threading
from collections.abc import Iterator

from linux.netns import run_in_namespace
from tests.cri.runtime import Sandbox

PORT = 8080


@contextlib.contextmanager
def serving(pod: Sandbox, address: str = "") -> Iterator[None]:
    """Run a server in a pod that sends each client its source address."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    listener = run_in_namespace(pod.namespace, lambda: socket.create_server((address, PORT), family=family))

    def serve() -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, peer = listener.accept()
                with connection:
                    connection.sendall(peer[0].encode())

    thread = threading.Thread(target=serve, daemon=True)
    thread.start()
    try:
        yield
    finally:
        listener.shutdown(socket.SHUT_RDWR)
        listener.close()
        thread.join(60)


def call(namespace: str, address: str, port: int) -> str:
    """Connect from a namespace, and return the source address that the server saw."""

    def connect() -> str:
        with socket.create_connection((address, port), timeout=10) as connection:
            return connection.recv(100).decode()

    return run_in_namespace(namespace, connect)
