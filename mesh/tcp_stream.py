"""One TCP stream of the mesh: an asyncio protocol that feeds a `Connection`.

As in Weave Net, it is closed by a reset (linger 0), which discards unsent bytes. Source: docs/protocol/handshake.md.
"""

import asyncio
import contextlib
import fcntl
import socket
import struct
from collections.abc import Iterator, Sequence
from typing import Protocol, cast

from mesh.base.names import address_text
from mesh.base.timing import Timing
from mesh.router import Router
from mesh.session.connection import Connection

_LINGER_RESET = struct.pack("ii", 1, 0)
# The option that caps the retransmission backoff (Linux 6.15, linux/tcp.h). Older kernels keep doubling the timeout, so
# messages can be delayed for as long again as an outage has lasted.
_TCP_RTO_MAX_MS = 44
# The ioctl for the bytes of a socket that are unsent or unacknowledged (linux/sockios.h).
_SIOCOUTQ = 0x5411
_WRITE_BUFFER_BYTES = 256 << 10
_BATCH_BYTES = 32 << 10


class StreamOwner(Protocol):
    """What a stream needs of `mesh.tcp.MeshService`, where the members are documented."""

    router: Router
    timing: Timing

    def flush_soon(self, stream: TcpStream) -> None: ...


class TcpStream(asyncio.Protocol):
    """One TCP stream (`mesh.session.connection.Wire`)."""

    def __init__(self, service: StreamOwner, attempt: int) -> None:
        self._service = service
        self._attempt = attempt
        self._transport: asyncio.Transport | None = None
        self._connection: Connection | None = None
        self._abandoned = self.is_lost = False
        self._batch = bytearray()
        self._holds = 0

    @property
    def has_connection(self) -> bool:
        """Whether the router has got the stream, and so will report its end."""
        return self._connection is not None

    def abandon(self) -> bool:
        """Abandon the attempt after the dial timeout. Returns False if the connection was made already.

        In that case it is kept, since cancelling it would make the event loop end it without `connection_lost`.
        """
        self._abandoned = self._transport is None
        return self._abandoned

    @contextlib.contextmanager
    def drop_if_cancelled(self) -> Iterator[None]:
        """Enclose the stream's creation: if that is cancelled, uvloop closes the transport without `is_closing`."""
        try:
            yield
        except asyncio.CancelledError:
            self._abandoned, self._transport = True, None
            raise

    def hold_until(self, event: asyncio.Future[None]) -> None:
        """Send nothing until the future is done. If the stream ends earlier, what it holds is lost."""

        def release(_: object) -> None:
            self._holds -= 1
            self.flush()

        self._holds += 1
        event.add_done_callback(release)

    # --- asyncio's protocol ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports do not inherit from asyncio's.
        stream = cast(asyncio.Transport, transport)
        if self._abandoned:
            stream.abort()
            return
        self._transport = stream
        try:
            self._set_options(stream)
            local = normalise_address(stream.get_extra_info("sockname"))
            remote = normalise_address(stream.get_extra_info("peername"))
        except OSError, TypeError:
            # The peer has reset the connection already.
            stream.abort()
            return
        stream.set_write_buffer_limits(high=_WRITE_BUFFER_BYTES)
        self._connection = self._service.router.add_stream(self, local=local, remote=remote, attempt=self._attempt)

    def _set_options(self, transport: asyncio.Transport) -> None:
        sock, timing = transport.get_extra_info("socket"), self._service.timing
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_RESET)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        idle_s = timing.keepalive_idle_outbound if self._attempt else timing.keepalive_idle_relaxed
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, idle_s)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, timing.keepalive_interval)
        timeout_s = timing.setup_timeout if self._attempt else timing.keepalive_timeout
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, round(1000 * timeout_s))
        # Older kernels refuse the option, and keep doubling the interval.
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, _TCP_RTO_MAX_MS, round(1000 * timing.max_retransmit))

    def data_received(self, data: bytes) -> None:
        if self._connection is not None:
            self._connection.receive(data)

    def eof_received(self) -> bool:
        if self._connection is not None:
            self._connection.on_stream_lost("EOF")
        self.flush()
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_lost = True
        if self._connection is None:
            return
        if isinstance(exc, TimeoutError):
            self._connection.on_timeout()
            return
        path = f"{address_text(self._connection.local)}->{self._connection.address}"
        if isinstance(exc, ConnectionResetError | BrokenPipeError) or exc is None:
            self._connection.on_stream_lost(f"read tcp {path}: read: connection reset by peer")
        else:
            self._connection.on_stream_lost(f"read tcp {path}: {exc}", by_peer=False)

    def pause_writing(self) -> None:
        if self._connection is not None:
            self._connection.pause()

    def resume_writing(self) -> None:
        if self._connection is not None:
            self._connection.resume()

    # --- `Wire` ---

    def send(self, data: bytes) -> None:
        """Batch the messages of one iteration of the event loop, so that they wake the peer only once."""
        if not self._batch:
            self._service.flush_soon(self)
        self._batch += data
        if len(self._batch) >= _BATCH_BYTES:
            self.flush()

    def flush(self) -> None:
        if self._holds:
            return
        data, self._batch = self._batch, bytearray()
        if data and self._transport is not None and not self._transport.is_closing():
            self._transport.write(data)

    def abort(self) -> None:
        self.flush()
        if self._transport is not None:
            self._transport.abort()

    def unsent(self) -> int:
        return 0 if self._transport is None else self._transport.get_write_buffer_size() + len(self._batch)

    def unacknowledged(self) -> int:
        if self._transport is None or self._transport.is_closing():
            return 0
        queued: int = struct.unpack("i", fcntl.ioctl(self._transport.get_extra_info("socket"), _SIOCOUTQ, bytes(4)))[0]
        return self.unsent() + queued

    def extend_timeout(self) -> None:
        self.set_option(socket.TCP_USER_TIMEOUT, round(1000 * self._service.timing.keepalive_timeout))

    def relax_keepalive(self, relaxed: bool) -> None:
        timing = self._service.timing
        self.set_option(
            socket.TCP_KEEPIDLE, timing.keepalive_idle_relaxed if relaxed else timing.keepalive_idle_outbound
        )

    def enable_keepalive(self, enabled: bool) -> None:
        self.set_option(socket.SO_KEEPALIVE, enabled, level=socket.SOL_SOCKET)

    def tcp_info(self) -> bytes:
        """The kernel's struct tcp_info; empty once the stream is closed."""
        sock = None if self._transport is None else self._transport.get_extra_info("socket")
        try:
            return b"" if sock is None else bytes(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256))
        except OSError:
            return b""

    def set_option(self, option: int, value: int | bytes, *, level: int = socket.IPPROTO_TCP) -> None:
        sock = None if self._transport is None else self._transport.get_extra_info("socket")
        if sock is not None:
            with contextlib.suppress(OSError):
                sock.setsockopt(level, option, value)


def normalise_address(raw: Sequence[object]) -> tuple[str, int]:
    """(ip, port) of a socket; an IPv4-mapped IPv6 address becomes IPv4."""
    host, port = str(raw[0]).partition("%")[0], raw[1]
    assert isinstance(port, int)
    if host.startswith("::ffff:") and "." in host:
        host = host[len("::ffff:") :]
    return host, port
