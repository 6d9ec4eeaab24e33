"""The server in a test pod. A TCP client gets the pod's name; a UDP datagram is answered with its size.

The exceptions are NAME_QUERY, and a connection to STREAM_PORT. That gets a line with the client's address, an echo, and
after the client's half-close as many bytes again.
"""

import contextlib
import select
import socket
import threading
import time

from weave_py.kubernetes.plugin.check.manifest import DENIED_PORT, OPEN_PORT, STREAM_PORT

_MAX_DATAGRAM_BYTES = 1 << 16
# The query is longer than a pod's name, so that the answer amplifies nothing.
NAME_QUERY = b"name".ljust(64)
STREAM_BYTES = 1 << 18
_STREAM_TIMEOUT_S = 10.0
# The FIN is acknowledged before the response begins.
_RESPONSE_DELAY_S = 0.5


class ProbeServer:
    """Listens on all addresses of both families. `name` defaults to the host name, which is the pod's."""

    def __init__(self, name: str = "") -> None:
        self._name = name or socket.gethostname()
        self._address = "::" if socket.has_dualstack_ipv6() else "0.0.0.0"
        # The readiness probe tests the open port over TCP, so that socket comes last.
        self._datagrams = self._open_socket(socket.SOCK_DGRAM, OPEN_PORT)
        self._listeners = [
            self._open_socket(socket.SOCK_STREAM, port) for port in (STREAM_PORT, DENIED_PORT, OPEN_PORT)
        ]

    def _open_socket(self, kind: socket.SocketKind, port: int) -> socket.socket:
        sock = socket.socket(socket.AF_INET6 if ":" in self._address else socket.AF_INET, kind)
        if sock.family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        sock.setblocking(False)
        sock.bind((self._address, port))
        if kind == socket.SOCK_STREAM:
            sock.listen()
        return sock

    def serve_forever(self) -> None:
        while True:
            for sock in select.select([self._datagrams, *self._listeners], [], [])[0]:
                # The client may be gone already, and reports its own errors.
                with contextlib.suppress(OSError):
                    self._answer_client(sock)

    def _answer_client(self, sock: socket.socket) -> None:
        if sock is self._datagrams:
            datagram, sender = sock.recvfrom(_MAX_DATAGRAM_BYTES)
            sock.sendto(self._name.encode() if datagram == NAME_QUERY else b"%d" % len(datagram), sender)
        elif sock.getsockname()[1] == STREAM_PORT:
            connection, client = sock.accept()
            threading.Thread(target=_serve_stream, args=(connection, client[0]), daemon=True).start()
        else:
            with sock.accept()[0] as connection:
                connection.send(self._name.encode())


def _serve_stream(connection: socket.socket, client: str) -> None:
    with connection, contextlib.suppress(OSError):
        connection.settimeout(_STREAM_TIMEOUT_S)
        connection.sendall(f"{client.removeprefix('::ffff:')}\n".encode())
        count = 0
        while count <= STREAM_BYTES and (received := connection.recv(STREAM_BYTES)):
            connection.sendall(received)
            count += len(received)
        time.sleep(_RESPONSE_DELAY_S)
        connection.sendall(bytes(count))
