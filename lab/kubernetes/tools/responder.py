"""The server of a test pod, in both address families.

Port 8080 answers HTTP with the pod's name and the client's address. Port 7000 echoes TCP and UDP.
"""

import contextlib
import os
import signal
import socket
import threading
from collections.abc import Callable


def _answer_http(connection: socket.socket, client: str) -> None:
    with connection.makefile("rb") as request:
        while request.readline().strip():
            pass
    body = f"{socket.gethostname()} {client.removeprefix('::ffff:')}\n"
    connection.sendall(f"HTTP/1.0 200 OK\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())


def _echo_stream(connection: socket.socket, _client: str) -> None:
    while received := connection.recv(65536):
        connection.sendall(received)


def _serve_tcp(port: int, answer: Callable[[socket.socket, str], None]) -> None:
    def serve_connection(connection: socket.socket, client: str) -> None:
        with connection, contextlib.suppress(OSError):
            answer(connection, client)

    listener = socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True)
    while True:
        connection, address = listener.accept()
        threading.Thread(target=serve_connection, args=(connection, address[0])).start()


def main() -> None:
    """Serve until SIGTERM, which the first process of a container would otherwise ignore."""
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    datagrams = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    datagrams.bind(("::", 7000))
    threading.Thread(target=_serve_tcp, args=(7000, _echo_stream)).start()
    threading.Thread(target=_serve_tcp, args=(8080, _answer_http)).start()
    while True:
        with contextlib.suppress(OSError):
            datagrams.sendto(*datagrams.recvfrom(65536))


if __name__ == "__main__":
    main()
