"""The TCP flows of the scenarios: their openings, stray segments and closings.

Conntrack is read when all that was sent is acknowledged, since its state then no longer depends on timing.
"""

import contextlib
import ctypes
import fcntl
import select
import socket
import struct
import termios
import time
from collections.abc import Callable, Collection, Iterator, Sequence

from lab.differential.flows import BURST, LEASE_S, Flow, format_numbers
from lab.differential.packets import ACK, FIN, RST, SYN, encode_tcp, send_packets
from lab.differential.scenarios import Action, Opening, Step
from lab.net import load_factor

_STALL_S = 10.0
_BULK_BYTES = 4 << 20
# A host with the cache learns of unacknowledged data from its retransmissions.
_UNACKNOWLEDGED_S = 4.0
_SO_ATTACH_FILTER, _SO_DETACH_FILTER = 26, 27
_TCP_REPAIR, _TCP_REPAIR_QUEUE, _TCP_QUEUE_SEQ, _REPAIR_OFF_WITHOUT_PROBE = 19, 20, 21, -1
_RECEIVE_QUEUE, _SEND_QUEUE = 1, 2
_ESTABLISHED, _CLOSE = 1, 7
# The flags of each stray segment, its distance from the next sequence number, and its payload.
_STRAYS = {
    Action.RESET_OUTSIDE: (RST, 1 << 30, b""),
    Action.RESET_INSIDE: (RST, 100, b""),
    Action.SYN: (SYN, 1 << 20, b""),
    Action.FIN: (FIN | ACK, 1 << 30, b""),
    Action.OLD_DATA: (ACK, -20, b"sent before"),
}


@contextlib.contextmanager
def _drop_segments(sock: socket.socket) -> Iterator[None]:
    """Make a socket ignore all that arrives."""
    program = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(program)))
    try:
        yield
    finally:
        sock.setsockopt(socket.SOL_SOCKET, _SO_DETACH_FILTER, 0)


def _read_state(sock: socket.socket) -> int:
    return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0]


def _is_acknowledged(sock: socket.socket) -> bool:
    return fcntl.ioctl(sock, termios.TIOCOUTQ, bytes(4)) == bytes(4)


def _read_sequence_numbers(sock: socket.socket) -> list[int]:
    """Return the next sequence number to send, and the next to receive."""
    numbers = []
    sock.setsockopt(socket.IPPROTO_TCP, _TCP_REPAIR, 1)
    for queue in (_SEND_QUEUE, _RECEIVE_QUEUE):
        sock.setsockopt(socket.IPPROTO_TCP, _TCP_REPAIR_QUEUE, queue)
        numbers.append(sock.getsockopt(socket.IPPROTO_TCP, _TCP_QUEUE_SEQ) % 2**32)
    sock.setsockopt(socket.IPPROTO_TCP, _TCP_REPAIR, _REPAIR_OFF_WITHOUT_PROBE)
    # Leaving the repair mode clears this option.
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return numbers


def _await(what: str, holds: Callable[[], bool]) -> None:
    started = time.monotonic()
    while not holds():
        if time.monotonic() - started > _STALL_S * load_factor():
            raise TimeoutError(f"timed out waiting until {what}")
        time.sleep(0.02)


def await_acknowledgements(sockets: Collection[socket.socket]) -> None:
    _await("all is acknowledged", lambda: all(map(_is_acknowledged, sockets)))


def _tune(sock: socket.socket) -> socket.socket:
    sock.settimeout(_STALL_S * load_factor())
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return sock


def _reset(sock: socket.socket) -> None:
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    sock.close()


class TcpFlow(Flow):
    protocol = socket.IPPROTO_TCP

    def open(self) -> None:
        self._ends: dict[bool, socket.socket] = {}
        if self.scenario.opening is Opening.REFUSED_FIRST:
            with _tune(self.open_socket(self.client, self.source[1])) as sock:
                self.record["refused"] = str(sock.connect_ex(self.target))
            self.record_conntrack("refused")
        self._listeners = {server: self.open_socket(server, self.port) for server in self.servers}
        for listener in self._listeners.values():
            listener.listen()
        self._connect("opened", self.scenario.opening)

    def _connect(self, when: str, opening: Opening) -> None:
        self.refreshed = time.monotonic()
        near = self.open_socket(self.client, self.source[1])
        near.setblocking(False)
        far, early = None, b"early" * (opening is Opening.FAST_OPEN)
        if opening in (Opening.SYN_REPEATED, Opening.SIMULTANEOUS):
            with _drop_segments(self._listeners[self.server]):
                near.connect_ex(self.target)
                time.sleep(0.1)
                if opening is Opening.SIMULTANEOUS:
                    far = _tune(self.open_socket(self.server, self.port))
                    far.connect(self.source)
        elif early:
            near.sendto(early, socket.MSG_FASTOPEN, self.target)
        else:
            near.connect_ex(self.target)
        _await("the client is connected", lambda: _read_state(near) == _ESTABLISHED)
        self._ends = {True: _tune(near), False: far or self._accept()}
        self._receive(False, early)
        self.record[f"{when}: ends"] = f"{self._ends[False].getpeername()[:2]} at {self._ends[False].getsockname()[0]}"
        self.echo(3)
        self.record_settled(when)

    def open_further(self, port: int) -> tuple[socket.socket, socket.socket]:
        """Return the client's and the server's end of a connection from another port, which `close` resets."""
        near = _tune(self.open_socket(self.client, port))
        self.sockets.callback(_reset, near)
        near.connect(self.target)
        self.sockets.callback(_reset, far := self._accept())
        return near, far

    def _accept(self) -> socket.socket:
        listeners = {listener.fileno(): listener for listener in self._listeners.values()}
        poller = select.poll()
        for descriptor in listeners:
            poller.register(descriptor, select.POLLIN)
        _await("a server has the connection", lambda: bool(poller.poll(20)))
        return _tune(self.sockets.enter_context(listeners[poller.poll(0)[0][0]].accept()[0]))

    def _receive(self, at_client: bool, expected: bytes) -> None:
        while expected:
            part = self._ends[at_client].recv(len(expected))
            if not part or not expected.startswith(part):
                raise ConnectionError("the stream has other bytes than were sent" if part else "the stream has ended")
            expected = expected[len(part) :]

    def send_series(self, by_client: bool, messages: Sequence[bytes]) -> str:
        self.refreshed = time.monotonic()
        for message in messages:
            self._ends[by_client].sendall(message)
            self._receive(not by_client, message)
        return format_numbers(range(len(messages)))

    def _send_bulk(self, by_client: bool, size: int) -> None:
        """Send as fast as the window permits."""
        self.refreshed = time.monotonic()
        sender, receiver = self._ends[by_client], self._ends[not by_client]
        stream = memoryview(self.make_messages("bulk", [size])[0])
        sent = received = 0
        sender.setblocking(False)
        while received < size:
            with contextlib.suppress(BlockingIOError):
                sent += sender.send(stream[sent:])
            part = receiver.recv(1 << 18)
            if not part or part != stream[received : received + len(part)].tobytes():
                raise ConnectionError("the stream has other bytes than were sent")
            received += len(part)
        _tune(sender)

    def list_burst_sizes(self) -> list[int]:
        return [40, 300, 1200] * (BURST // 3)

    def tick(self) -> None:
        # Within a second or two, this is more than a firewall's window.
        for by_client in self.directions:
            self._send_bulk(by_client, 16384)

    def record_settled(self, when: str) -> None:
        await_acknowledgements(self._ends.values())
        self.record_conntrack(when)

    def take_step(self, step: Step) -> None:
        by_client = step.by_client
        match step.action:
            case Action.CLOSE | Action.HALF_CLOSE | Action.CLOSE_BOTH | Action.RESET:
                self._end(step)
                return
            case Action.REUSE:
                self.change_endpoint()
                self._connect(str(step), Opening.PLAIN)
                return
            case Action.MAGIC:
                self.send_series(by_client, self.magic)
            case Action.BULK:
                self._send_bulk(by_client, _BULK_BYTES)
            case Action.IDLE:
                time.sleep(2 * LEASE_S)
            case Action.UNACKNOWLEDGED:
                with _drop_segments(self._ends[not by_client]):
                    self._ends[by_client].sendall(b"unacknowledged")
                    time.sleep(_UNACKNOWLEDGED_S)
                    self.record_conntrack(f"{step}, waiting")
                self._receive(not by_client, b"unacknowledged")
            case _:
                self._send_stray(step)
        self.record_settled(str(step))
        self.echo(2)
        self.record_settled(f"{step}, then an exchange")

    def _send_stray(self, step: Step) -> None:
        flags, distance, payload = _STRAYS[step.action]
        sock = self._ends[step.by_client]
        sequence, ack = _read_sequence_numbers(sock)
        source, target = sock.getsockname()[:2], sock.getpeername()[:2]
        segment = encode_tcp(source, target, flags, sequence + distance, ack if flags & ACK else 0, payload)
        send_packets((self.client if step.by_client else self.server).namespace, [segment], target[0])
        # The receiver may answer with a challenge ACK, which changes nothing that a socket shows.
        time.sleep(0.2)

    def _end(self, step: Step) -> None:
        first, second = self._ends[step.by_client], self._ends[not step.by_client]
        self.refreshed = time.monotonic()
        if step.action is Action.RESET:
            _reset(first)
        elif step.action is Action.CLOSE_BOTH:
            with _drop_segments(first), _drop_segments(second):
                first.shutdown(socket.SHUT_WR)
                second.shutdown(socket.SHUT_WR)
                time.sleep(0.05)
        else:
            first.shutdown(socket.SHUT_WR)
            _await("the FIN is acknowledged", lambda: _is_acknowledged(first))
            if step.action is Action.HALF_CLOSE:
                self.record_settled(f"{step}, at once")
                self._send_bulk(not step.by_client, 100_000)
                self.record_settled(f"{step}, after the answer")
            second.shutdown(socket.SHUT_WR)
        remaining = [sock for sock in (first, second) if sock.fileno() >= 0]
        _await("the connection is closed", lambda: all(_read_state(sock) == _CLOSE for sock in remaining))
        errors = [sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) for sock in remaining]
        self.record[f"{step}: errors of the sockets"] = str(errors)
        self.record_conntrack(str(step))
        for sock in remaining:
            sock.close()

    def close(self) -> None:
        """Reset what is open, so that nothing is retransmitted in later rounds."""
        for sock in getattr(self, "_ends", {}).values():
            if sock.fileno() >= 0:
                _reset(sock)
        super().close()
