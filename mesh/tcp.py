"""The mesh on TCP sockets: listening, dialling, name resolution, and the event loop as clock.

Decisions are in `router.py`.

Each connection is an asyncio protocol that feeds a `Connection`. Like Weave Net, it is closed by a reset (linger 0):
unsent bytes are discarded. Source: docs/protocol/handshake.md.
"""

import asyncio
import contextlib
import logging
import os
import resource
import socket
import struct
import time
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from datetime import UTC, datetime
from ipaddress import ip_address
from random import Random
from typing import Any, cast

from mesh.address_watch import AddressWatch
from mesh.base.config import LIMITS, TIMING, Limits, MeshConfig, Timing
from mesh.base.errors import MeshError
from mesh.base.interfaces import Gossiper, Overlay
from mesh.base.status import MeshStatus
from mesh.gossip.channels import Channel
from mesh.peering.connection_maker import DirectPeer
from mesh.router import Router
from mesh.session.connection import Connection, address_text
from mesh.topology.peers import Topology

_LINGER_RESET = struct.pack("ii", 1, 0)
# Idle seconds before a keep-alive probe. The dialling end must find out soon that a rebooted peer has lost the stream.
_KEEPALIVE_DIALLED_S, _KEEPALIVE_ACCEPTED_S = 3, 15
_KEEPALIVE_REPEAT_S = 1
# Caps the retransmission back-off, so that a stream resumes within a second after a cut (Linux 6.15, linux/tcp.h).
_TCP_RTO_MAX_MS, _RETRANSMISSION_MAX_MS = 44, 1000
_LOOK_AGAIN_S = 0.01
# Connections accepted at once from all sources together; each source has a smaller limit of its own.
_ACCEPT_BURST = 200
_BACKLOG = 1024
_ACCEPT_INTERVAL_S = 0.001
_ACCEPT_RETRY_S = 0.05
_LOG_AGAIN_S = 60.0
# Callers in the handshake may use one part in this many of the process's file descriptors, and so may our own calls.
_DESCRIPTOR_SHARE = 8
_WRITE_BUFFER_BYTES = 256 << 10
_GATHERED_BYTES = 32 << 10


class LoopScheduler:
    """The event loop as the core's clock (`mesh.base.timers.Scheduler`)."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop

    def now(self) -> float:
        return self._loop.time()

    def call_later(self, delay: float, call: Callable[[], None]) -> asyncio.TimerHandle:
        return self._loop.call_later(delay, call)


class _Stream(asyncio.Protocol):
    """One TCP connection; also the core's `Wire`."""

    def __init__(self, service: "MeshService", attempt: int) -> None:
        self._service = service
        self._attempt = attempt
        self._transport: asyncio.Transport | None = None
        self._connection: Connection | None = None
        self._local = ("", 0)
        self._remote = ("", 0)
        self._given_up = False
        self._gathered = bytearray()

    def give_up(self) -> bool:
        """The time to connect is over. Returns False if the connection was made already.

        Then it is kept, since the event loop would end it without a call of `connection_lost`.
        """
        self._given_up = self._transport is None
        return self._given_up

    # --- asyncio's protocol ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports do not inherit from asyncio's.
        stream = cast(asyncio.Transport, transport)
        if self._given_up:
            stream.abort()
            return
        self._transport = stream
        try:
            self._set_options(stream)
            self._local = _address(stream.get_extra_info("sockname"))
            self._remote = _address(stream.get_extra_info("peername"))
        except (OSError, TypeError):
            # The peer closed the connection before it was accepted.
            stream.abort()
            return
        stream.set_write_buffer_limits(high=_WRITE_BUFFER_BYTES)
        self._connection = self._service.router.opened(
            self, local=self._local, remote=self._remote, attempt=self._attempt
        )

    def _set_options(self, transport: asyncio.Transport) -> None:
        sock = transport.get_extra_info("socket")
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_RESET)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        idle_s = _KEEPALIVE_DIALLED_S if self._attempt else _KEEPALIVE_ACCEPTED_S
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, idle_s)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _KEEPALIVE_REPEAT_S)
        timeout_ms = round(1000 * self._service.timing.keepalive_timeout)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, timeout_ms)
        # Older kernels refuse the option, and keep doubling the interval.
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, _TCP_RTO_MAX_MS, _RETRANSMISSION_MAX_MS)

    def data_received(self, data: bytes) -> None:
        if self._connection is not None:
            self._connection.receive(data)

    def eof_received(self) -> bool:
        if self._connection is not None:
            self._connection.lost("EOF")
        self.flush()
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        if self._connection is None:
            return
        if isinstance(exc, TimeoutError):
            self._connection.timed_out()
            return
        path = f"{address_text(self._local)}->{address_text(self._remote)}"
        if isinstance(exc, ConnectionResetError | BrokenPipeError) or exc is None:
            self._connection.lost(f"read tcp {path}: read: connection reset by peer")
        else:
            self._connection.lost(f"read tcp {path}: {exc}", by_peer=False)

    def pause_writing(self) -> None:
        if self._connection is not None:
            self._connection.pause()

    def resume_writing(self) -> None:
        if self._connection is not None:
            self._connection.resume()

    # --- the core's `Wire` ---

    def send(self, data: bytes) -> None:
        """The messages of one turn of the event loop leave together, and wake the peer once."""
        if not self._gathered:
            self._service.flush_soon(self)
        self._gathered += data
        if len(self._gathered) >= _GATHERED_BYTES:
            self.flush()

    def flush(self) -> None:
        data, self._gathered = self._gathered, bytearray()
        if data and self._transport is not None and not self._transport.is_closing():
            self._transport.write(data)

    def abort(self) -> None:
        self.flush()
        if self._transport is not None:
            self._transport.abort()

    def unsent(self) -> int:
        return 0 if self._transport is None else self._transport.get_write_buffer_size() + len(self._gathered)

    def tcp_info(self) -> bytes:
        """The kernel's struct tcp_info; empty once the stream is closed."""
        sock = None if self._transport is None else self._transport.get_extra_info("socket")
        try:
            return b"" if sock is None else bytes(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256))
        except OSError:
            return b""


class MeshService:
    """The mesh on real sockets. Create it, create the overlay on its `topology`, attach the overlay, start.

    `short_id`: the one to begin with, which neighbours and the kernel's data path may still use.
    """

    def __init__(
        self,
        config: MeshConfig,
        *,
        uid: int,
        rng: Random,
        log: logging.Logger,
        timing: Timing = TIMING,
        limits: Limits = LIMITS,
        short_id: int | None = None,
    ) -> None:
        self._config = config
        self._log = log
        self.timing = timing
        self._loop = asyncio.get_running_loop()
        self._started = self._loop.time()
        self._listener: asyncio.Server | None = None
        self._listen_sockets: list[socket.socket] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._watch: AddressWatch | None = None
        self._unflushed: list[_Stream] = []
        limits = _within_descriptors(limits)
        # Few enough that none of them is dropped for the next ones before it could speak.
        self._calls_at_once = max(1, limits.unidentified // 8)
        self._dialling = asyncio.Semaphore(limits.dials)
        self.router = Router(
            config,
            uid=uid,
            scheduler=LoopScheduler(self._loop),
            rng=rng,
            entropy=os.urandom,
            dial=self._dial,
            log=log,
            timing=timing,
            limits=limits,
            topology=Topology(config.name, config.nickname, uid, rng=rng, short_id=short_id, limits=limits),
        )

    @property
    def topology(self) -> Topology:
        """The known peers."""
        return self.router.topology

    def attach_overlay(self, overlay: Overlay) -> None:
        """Set the overlay that carries frames; before `start`."""
        self.router.attach_overlay(overlay)

    def channel(self, name: str, user: Gossiper) -> Channel:
        """Open a gossip channel."""
        return self.router.open_channel(name, user)

    async def start(self) -> None:
        """Listen and begin dialling. Raises OSError if the port is taken."""
        self._listen_sockets = listening_sockets(self._config.host, self._config.port)
        for sock in self._listen_sockets:
            self._spawn(self._accept(sock), "accepting connections")
        self.router.start(phase=self._loop.time() - time.time())
        self._watch = AddressWatch(self._local_addresses, self.router.addresses_changed)

    def _local_addresses(self) -> set[str]:
        return {connection.local[0] for connection in self.router.all_connections()}

    async def stop(self) -> None:
        """Close everything."""
        if self._watch is not None:
            self._watch.close()
        self.router.stop()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for sock in self._listen_sockets:
            sock.close()

    async def connect(self, peers: Sequence[str], replace: bool = False) -> list[str]:
        """Make `host[:port]` peers direct targets. Returns one error line for each that cannot be used."""
        results = await asyncio.gather(*(self._resolve(peer) for peer in peers))
        errors = [result for result in results if isinstance(result, str)]
        self.router.connect([result for result in results if isinstance(result, DirectPeer)], replace=replace)
        return errors

    def forget(self, peers: Sequence[str]) -> None:
        """Stop dialling these."""
        self.router.forget(peers)

    def flush_soon(self, stream: _Stream) -> None:
        """Have a stream send its gathered bytes at the end of this turn."""
        if not self._unflushed:
            self._loop.call_soon(self._flush)
        self._unflushed.append(stream)

    def _flush(self) -> None:
        streams, self._unflushed = self._unflushed, []
        for stream in streams:
            stream.flush()

    def tcp_info(self, connection: Connection) -> bytes:
        """The kernel's struct tcp_info of a connection; empty once its stream is closed."""
        return connection.wire.tcp_info() if isinstance(connection.wire, _Stream) else b""

    def status(self) -> MeshStatus:
        """The status rows."""
        return self.router.status(self.format_time)

    def overview(self) -> MeshStatus:
        """The status with the numbers of peers and links in place of their lists."""
        return self.router.overview(self.format_time)

    def format_time(self, when: float) -> str:
        """The loop's time as a date in the format that scripts parse: nanoseconds, and seconds since the start."""
        at = time.time() + when - self._loop.time()
        date = datetime.fromtimestamp(int(at), UTC).strftime("%Y-%m-%d %H:%M:%S")
        return f"{date}.{int(at % 1 * 1e9):09d} +0000 UTC m={when - self._started:+.9f}"

    # --- resolving and dialling ---

    async def _resolve(self, peer: str) -> DirectPeer | str:
        split = split_peer(peer)
        if isinstance(split, str):
            return split
        host, port = split
        chosen = port if port is not None else self._config.port
        if is_address(host):
            return DirectPeer(peer, (address_text((str(ip_address(host)), chosen)),), port is not None)
        try:
            found = await asyncio.wait_for(
                self._loop.getaddrinfo(host, None, type=socket.SOCK_STREAM), self.timing.resolve_timeout
            )
        except TimeoutError:
            return f"lookup {host}: i/o timeout"
        except UnicodeError:
            # Not a valid host name (an empty label, or one that is too long), so no resolver is asked.
            return f"lookup {host}: no such host"
        except OSError as error:
            text = "no such host" if error.errno == socket.EAI_NONAME else error.strerror
            return f"lookup {host}: {text}"
        hosts = _preferred(info[4][0] for info in found)
        return DirectPeer(peer, tuple(address_text((host, chosen)) for host in hosts[:1]), port is not None)

    def _dial(self, address: str, attempt: int) -> None:
        self._spawn(self._connect(address, attempt), f"dialling {address}")

    async def _connect(self, address: str, attempt: int) -> None:
        host, _, port = address.rpartition(":")
        host = host.strip("[]")
        local = (self._config.host, 0) if self._config.host else None
        stream = _Stream(self, attempt)
        try:
            async with self._dialling:
                dial = self._loop.create_task(
                    self._loop.create_connection(lambda: stream, host, int(port), local_addr=local)
                )
                try:
                    # A busy router sees the time-out before a connection that was made in time, so it looks again.
                    for wait in (self.timing.dial_timeout, _LOOK_AGAIN_S):
                        if not dial.done():
                            await asyncio.wait({dial}, timeout=wait)
                    if not dial.done() and stream.give_up():
                        raise TimeoutError
                    await dial
                finally:
                    dial.cancel()
        except TimeoutError:
            self.router.dial_failed(address, MeshError(f"dial tcp {_dialled(local)}->{address}: i/o timeout"))
        except (OSError, ValueError) as error:
            self.router.dial_failed(address, MeshError(f"dial tcp {_dialled(local)}->{address}: {_reason(error)}"))

    # --- accepting ---

    async def _accept(self, sock: socket.socket) -> None:
        """Accept a burst, then at a steady rate, so that a flood of calls leaves time for everything else."""
        tokens = float(_ACCEPT_BURST)
        last = self._loop.time()
        said = -_LOG_AGAIN_S
        while True:
            try:
                calls = [await self._loop.sock_accept(sock), *_waiting_calls(sock, self._calls_at_once - 1)]
            except OSError as error:
                # No file descriptor is left, or the peer gave up: the listener must survive both.
                if self._loop.time() - said >= _LOG_AGAIN_S:
                    self._log.warning("unable to accept a connection: %s", error)
                    said = self._loop.time()
                await asyncio.sleep(_ACCEPT_RETRY_S)
                continue
            await asyncio.gather(*(self._admit(accepted, _address(caller)[0]) for accepted, caller in calls))
            now = self._loop.time()
            tokens = min(_ACCEPT_BURST, tokens + (now - last) / _ACCEPT_INTERVAL_S) - len(calls)
            last = now
            if tokens < 0:
                await asyncio.sleep(-tokens * _ACCEPT_INTERVAL_S)

    async def _admit(self, accepted: socket.socket, host: str) -> None:
        if not self.router.may_call(host):
            accepted.close()
            return
        try:
            await self._loop.connect_accepted_socket(lambda: _Stream(self, 0), accepted)
        except OSError:
            accepted.close()

    def _spawn(self, work: Coroutine[None, None, None], what: str) -> None:
        task = self._loop.create_task(self._watched(work, what))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _watched(self, work: Coroutine[None, None, None], what: str) -> None:
        try:
            await work
        except Exception:
            self._log.exception("unexpected error while %s", what)


def _waiting_calls(listener: socket.socket, most: int) -> Iterator[tuple[socket.socket, Any]]:
    """Accept further callers at once: a busy router's turns are long, and with one call in each most would time out."""
    with contextlib.suppress(OSError):
        for _ in range(most):
            yield listener.accept()


def _within_descriptors(limits: Limits) -> Limits:
    """Limit callers in the handshake, and our own calls, so that peers, containers and files still get descriptors."""
    allowed, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if allowed == resource.RLIM_INFINITY:
        return limits
    share = max(8, allowed // _DESCRIPTOR_SHARE)
    return limits._replace(unidentified=min(limits.unidentified, share), dials=min(limits.dials, share))


def listening_sockets(host: str, port: int) -> list[socket.socket]:
    """TCP listeners: one dual-stack socket, or one on `host`. Raises OSError."""
    family = socket.AF_INET if host and ip_address(host).version == 4 else socket.AF_INET6
    if not host and not socket.has_dualstack_ipv6():
        family = socket.AF_INET
    sock = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0 if not host else 1)
        sock.bind((host, port))
        sock.listen(_BACKLOG)
    except OSError:
        sock.close()
        raise
    return [sock]


def split_peer(peer: str) -> tuple[str, int | None] | str:
    """Split `host`, `host:port`, `[ip6]` or `[ip6]:port` into host and port; for other text return the error line."""
    invalid = f'invalid peer name "{peer}", should be host[:port]'
    if peer.startswith("["):
        host, bracket, rest = peer[1:].partition("]")
        if not bracket or (rest and not rest.startswith(":")):
            return invalid
        port_text = rest[1:]
    else:
        if peer.count(":") > 1:
            return f"address {peer}:0: too many colons in address"
        host, _, port_text = peer.partition(":")
        if _ and not port_text:
            return invalid
    if not host:
        return invalid
    if not port_text:
        return host, None
    if not port_text.isdecimal() or not 0 < int(port_text) < 65536:
        return invalid
    return host, int(port_text)


def is_address(host: str) -> bool:
    """Whether this is an IP address without scope, which needs no resolver."""
    try:
        return "%" not in host and bool(ip_address(host))
    except ValueError:
        return False


def _preferred(hosts: Iterable[object]) -> list[str]:
    """Distinct addresses, IPv4 first, since Weave Net carries frames over IPv4 only."""
    distinct = list(dict.fromkeys(str(host) for host in hosts))
    return sorted(distinct, key=lambda host: ":" in host)


def _address(raw: Sequence[object]) -> tuple[str, int]:
    """(ip, port) of a socket; an IPv4-mapped IPv6 address becomes IPv4."""
    host, port = str(raw[0]).partition("%")[0], raw[1]
    assert isinstance(port, int)
    if host.startswith("::ffff:") and "." in host:
        host = host[len("::ffff:") :]
    return host, port


def _dialled(local: tuple[str, int] | None) -> str:
    return ":0" if local is None else address_text(local)


def _reason(error: Exception) -> str:
    """The operating system's error text, in the format that scripts parse."""
    code = getattr(error, "errno", None)
    text = os.strerror(code).lower() if isinstance(code, int) and code > 0 else str(error)
    return f"connect: {text}"
