"""Sends requests by name between containers at a fixed rate, never repeats one, and counts those that fail.

A request is a look-up and an echo: over a pooled connection, over a new one, or as a datagram. Only the datagram shows
a lost frame as a failure, since TCP turns it into a delay. Each container runs this file, which therefore imports only
the standard library.
"""

import itertools
import json
import socket
import subprocess
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from typing import NamedTuple, Self

_PORT = 5020
_KINDS = ("pooled connection", "new connection", "datagram")
_PAYLOAD = bytes(1200)
_READY_TIMEOUT_S = 120.0


class Endpoint(NamedTuple):
    """A container that serves requests, and sends some to all others."""

    enter: Sequence[str]  # the command prefix that runs a program in its network namespace
    name: str
    name_server: str  # if empty, the names of the other endpoints are addresses


class RequestLoad:
    """Runs the requests within the `with` block. `rate` is for all containers together; `timeout` is for each step."""

    def __init__(self, endpoints: Sequence[Endpoint], *, rate: float = 200.0, timeout: float = 5.0) -> None:
        self._endpoints = endpoints
        self._settings = str(len(endpoints) / rate), str(timeout)
        self._processes: list[subprocess.Popen[str]] = []
        self.sent = 0
        # The number of failed requests by container, step and error.
        self.failures: Counter[str] = Counter()
        # The seconds that the slowest successful request took.
        self.longest_delay = 0.0

    def __enter__(self) -> Self:
        try:
            for own in self._endpoints:
                names = [other.name for other in self._endpoints if other is not own]
                command = (*own.enter, sys.executable, "-I", "-S", __file__, *self._settings, own.name_server, *names)
                self._processes.append(
                    subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
                )
            self._read_lines()
        except BaseException:
            self._kill_processes()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        try:
            # The containers go on serving until all have their results.
            for process in self._processes:
                print(file=process.stdin, flush=True)
            for endpoint, line in zip(self._endpoints, self._read_lines(), strict=True):
                delays, failures = json.loads(line)
                self.sent += len(delays) + len(failures)
                self.failures.update(f"{endpoint.name}: {failure}" for failure in failures)
                self.longest_delay = max(self.longest_delay, *delays, 0.0)
        finally:
            self._kill_processes()

    def _read_lines(self) -> list[str]:
        lines = [process.stdout.readline() for process in self._processes if process.stdout]
        if not all(lines):
            raise RuntimeError("a container's requests have ended early")
        return lines

    def _kill_processes(self) -> None:
        for process in self._processes:
            process.kill()
            process.communicate()


# --- in a container ---


def _start_thread(function: Callable[..., object], *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def _echo_datagrams() -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        # The requests of a whole pause arrive together. 33 is SO_RCVBUFFORCE.
        sock.setsockopt(socket.SOL_SOCKET, 33, 4 << 20)
        sock.bind(("", _PORT))
        while True:
            sock.sendto(*sock.recvfrom(len(_PAYLOAD)))


def _accept_connections() -> None:
    with socket.create_server(("", _PORT), backlog=1024) as listener:
        while True:
            _start_thread(_echo_stream, listener.accept()[0])


def _echo_stream(sock: socket.socket) -> None:
    with sock:
        try:
            while request := sock.recv(len(_PAYLOAD)):
                sock.sendall(request)
        except OSError:
            return


class _Client:
    def __init__(self, name_server: str, timeout: float) -> None:
        self._name_server = name_server
        self._timeout = timeout
        self._idle: defaultdict[str, list[socket.socket]] = defaultdict(list)
        self.delays: list[float] = []
        self.failures: list[str] = []

    def request(self, name: str, kind: str) -> None:
        started, step = time.monotonic(), "look-up"
        try:
            address = self._look_up(name) if self._name_server else name
            step = kind
            if kind == "datagram":
                self._exchange_datagram((address, _PORT), _PAYLOAD)
            else:
                self._exchange_stream(address, self._idle[address] if kind == "pooled connection" else None)
        except OSError as error:
            self.failures.append(f"{step} for {name}: {error}")
        else:
            self.delays.append(time.monotonic() - started)

    def _look_up(self, name: str) -> str:
        labels = b"".join(bytes((len(label),)) + label.encode() for label in name.split("."))
        query = b"id\1\0\0\1" + bytes(6) + labels + b"\0\0\1\0\1"
        response = self._exchange_datagram((self._name_server, 53), query)
        if response[3] & 15 or not response[7]:
            raise OSError(f"no address, with the response code {response[3] & 15}")
        return socket.inet_ntoa(response[-4:])

    def _exchange_datagram(self, server: tuple[str, int], request: bytes) -> bytes:
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            sock.settimeout(self._timeout)
            sock.connect(server)
            sock.send(request)
            return sock.recv(len(_PAYLOAD))

    def _exchange_stream(self, address: str, pool: list[socket.socket] | None) -> None:
        try:
            sock = (pool or []).pop()
        except IndexError:
            sock = socket.create_connection((address, _PORT), self._timeout)
        try:
            sock.sendall(_PAYLOAD)
            missing = len(_PAYLOAD)
            while missing:
                if not (part := sock.recv(missing)):
                    raise ConnectionResetError("closed by the server")
                missing -= len(part)
        except OSError:
            sock.close()
            raise
        if pool is None:
            sock.close()
        else:
            pool.append(sock)


def _run_container(interval: float, timeout: float, name_server: str, names: Sequence[str]) -> None:
    _start_thread(_echo_datagrams)
    _start_thread(_accept_connections)
    requests, deadline = list(itertools.product(names, _KINDS)), time.monotonic() + _READY_TIMEOUT_S
    trial = _Client(name_server, timeout)
    while len(trial.delays) < len(requests):
        trial.request(*requests[len(trial.delays)])
        if time.monotonic() > deadline:
            sys.exit(f"requests fail before any change: {trial.failures[-1]}")
        time.sleep(0.02)
    print("ready", flush=True)
    client, stop, threads = _Client(name_server, timeout), _start_thread(sys.stdin.readline), []
    due = time.monotonic()
    for request in itertools.takewhile(lambda _: stop.is_alive(), itertools.cycle(requests)):
        threads.append(_start_thread(client.request, *request))
        due = max(due + interval, time.monotonic() - 0.1)
        time.sleep(max(0.0, due - time.monotonic()))
    for thread in threads:
        thread.join()
    print(json.dumps((client.delays, client.failures)), flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    _run_container(float(sys.argv[1]), float(sys.argv[2]), sys.argv[3], sys.argv[4:])
