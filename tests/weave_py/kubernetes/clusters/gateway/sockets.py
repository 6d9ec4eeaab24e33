"""Sockets in the pods of a cluster set."""

import contextlib
import hashlib
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from random import Random

from lab.net import load_factor
from lab.router import socket_in
from tests.clusterset import TIMEOUT_S, Pod

_BLOCK_BYTES = 1 << 16


def open_socket(pod: Pod, address: str, kind: int = socket.SOCK_STREAM) -> socket.socket:
    """Return a socket of the family of this address."""
    sock = socket_in(pod.namespace, kind, socket.AF_INET6 if ":" in address else socket.AF_INET)
    sock.settimeout(TIMEOUT_S * load_factor())
    return sock


@contextlib.contextmanager
def connect_pods(client: Pod, server: Pod, address: str) -> Iterator[tuple[socket.socket, socket.socket]]:
    """Yield both ends of a TCP connection to the server at this address."""
    with open_socket(server, address) as listener, open_socket(client, address) as near:
        listener.listen()
        near.connect((address, listener.getsockname()[1]))
        with listener.accept()[0] as far:
            far.settimeout(listener.gettimeout())
            yield near, far


@contextlib.contextmanager
def run_stream(sender: socket.socket, receiver: socket.socket, *, pause: float = 0.0) -> Iterator[None]:
    """Send a megabyte and more until the block ends, and then check that all has arrived intact."""
    ended = threading.Event()

    def send_blocks() -> bytes:
        digest, rng, blocks = hashlib.sha256(), Random(1), 0
        while not ended.wait(pause) or blocks < 16:
            digest.update(block := rng.randbytes(_BLOCK_BYTES))
            sender.sendall(block)
            blocks += 1
        sender.shutdown(socket.SHUT_WR)
        return digest.digest()

    def receive_blocks() -> bytes:
        digest = hashlib.sha256()
        while block := receiver.recv(_BLOCK_BYTES):
            digest.update(block)
        return digest.digest()

    with ThreadPoolExecutor(2) as threads:
        sent, received = threads.submit(send_blocks), threads.submit(receive_blocks)
        try:
            yield
        finally:
            ended.set()
        assert sent.result() == received.result()
