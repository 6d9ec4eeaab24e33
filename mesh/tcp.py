"""The asyncio layer of the mesh: listening, dialling and name resolution. All decisions are in `router.py`.

Source: docs/protocol/handshake.md.
"""

import asyncio
import contextlib
import errno
import logging
import os
import resource
import socket
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from datetime import UTC, datetime
from ipaddress import IPv6Address, ip_address
from random import Random
from typing import Any

from mesh.base.config import LIMITS, Limits, MeshConfig
from mesh.base.errors import AddressGoneError, MeshError
from mesh.base.interfaces import Gossiper, Overlay
from mesh.base.names import address_text
from mesh.base.rate_limit import TokenBucket
from mesh.base.status import MeshStatus
from mesh.base.timers import CoalescedCall
from mesh.base.timing import TIMING, Timing
from mesh.fwmark import get_mark, open_marked_socket
from mesh.gossip.channels import GossipChannel
from mesh.peering.address_book import DirectPeer, order_hosts
from mesh.report import read_overview, read_status
from mesh.router import Router
from mesh.session.connection import Connection
from mesh.tcp_stream import TcpStream, normalise_address
from mesh.topology.peers import Topology

# The rate limit for accepting from all sources together; each source has a lower limit of its own.
_ACCEPT_BURST, _ACCEPTS_PER_S = 200, 1000
_BACKLOG = 1024
# How long the host's resolver may take for a peer's name before another way is tried.
_HOST_RESOLVER_S = 1.0
# Linux by default does not detect a path that drops large segments without ICMP, so both directions of an accepted
# connection use the size that RFC 4821, section 7.2, considers safe.
_MAX_SEGMENT_BYTES = 1024
# Pending handshakes may use one in this many of the process's file descriptors, and so may our own dial attempts.
_DESCRIPTOR_SHARE = 8


class LoopScheduler:
    """The event loop as a `mesh.base.timers.Scheduler`."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop

    def now(self) -> float:
        return self._loop.time()

    def call_later(self, delay: float, call: Callable[[], None]) -> asyncio.TimerHandle:
        return self._loop.call_later(delay, call)


class MeshService:
    """The mesh on real sockets. Create it, create the overlay on its `topology`, attach the overlay, start.

    `short_id` is the initial one, which neighbours and the kernel's data path may still use.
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
        self._listener: socket.socket | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._resolving: set[str] = set()
        self._address_check = CoalescedCall(LoopScheduler(self._loop), timing.address_settle, self._check_addresses)
        self._unflushed_streams: list[TcpStream] = []
        limits = _limit_to_descriptors(limits)
        # A batch is small enough that none of its connections is evicted by the next ones before it can send.
        self._accept_batch = max(1, limits.pending_handshakes // 8)
        self._dial_slots = asyncio.Semaphore(limits.dials)
        # This resolves the name of a peer if the host cannot, because its queries go through the mesh.
        self.resolve_directly: Callable[[str], Awaitable[list[str]]] | None = None
        # Dials wait while the owner has cleared this.
        self.may_dial = asyncio.Event()
        self.may_dial.set()
        # The source address of each pending dial, by the future that signals its loss.
        self._dial_sources: dict[asyncio.Future[None], str] = {}
        self.router = Router(
            config,
            uid=uid,
            scheduler=LoopScheduler(self._loop),
            rng=rng,
            entropy=os.urandom,
            dial=self._start_dial,
            log=log,
            timing=timing,
            limits=limits,
            topology=Topology(config.name, config.nickname, uid, rng=rng, short_id=short_id, limits=limits),
        )
        self.topology = self.router.topology

    def attach_overlay(self, overlay: Overlay) -> None:
        """Set the overlay that carries frames. Call it before `start`."""
        self.router.attach_overlay(overlay)

    def open_channel(self, name: str, gossiper: Gossiper) -> GossipChannel:
        return self.router.open_channel(name, gossiper)

    async def start(self, *, accept: bool = True, listener: socket.socket | None = None) -> None:
        """Listen and begin dialling. Raises OSError if the port is taken.

        `accept` is False if the caller runs `accept_connections` itself. `listener` is a result of `open_listener`.
        """
        self._listener = listener or open_listener(self._config.host, self._config.port)
        if accept:
            self._start_task(self.accept_connections(), "accepting connections")
        self.router.start(phase=self._loop.time() - time.time())

    async def stop(self) -> None:
        """Close the listener and all connections."""
        self._address_check.cancel()
        self.router.stop()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._listener is not None:
            self._listener.close()

    async def connect(
        self, peers: Sequence[str], replace: bool = False, *, is_wanted: Callable[[str], bool] = lambda peer: True
    ) -> list[str]:
        """Add `host[:port]` peers as direct peers. Returns one error line for each that cannot be used.

        `is_wanted` is called after the look-up, during which the operator may have removed the peer.
        """
        results = await asyncio.gather(*(self._resolve_peer(peer) for peer in peers))
        errors = [result for result in results if isinstance(result, str)]
        resolved = [result for result in results if isinstance(result, DirectPeer) and is_wanted(result.given)]
        self.router.connection_maker.add_direct_peers(resolved, replace=replace)
        return errors

    def resolve_unreached_peers(self) -> None:
        """Start a look-up for each direct peer that does not answer. A slow one delays no other."""
        for peer in self.router.connection_maker.list_unreached_peers(self.router.failover.is_stalled):
            if peer.given not in self._resolving:
                self._resolving.add(peer.given)
                self._start_task(self._update_addresses(peer), f"resolving {peer.given}")

    def forget(self, peers: Sequence[str]) -> None:
        """Stop dialling these direct peers."""
        self.router.connection_maker.remove_direct_peers(peers)

    def on_address_changed(self) -> None:
        """Soon end the connections and dials from addresses that this host has lost; TCP would only time out."""
        self._address_check.request()

    def _check_addresses(self) -> None:
        used = {connection.local[0] for connection in self.router.all_connections()}
        lost = {address for address in used.union(self._dial_sources.values()) if not is_local_address(address)}
        for source_lost, source in self._dial_sources.items():
            if source in lost and not source_lost.done():
                source_lost.set_result(None)
        self.router.on_addresses_changed(lost)

    def flush_soon(self, stream: TcpStream) -> None:
        """Have a stream send its batch at the end of this iteration of the event loop."""
        if not self._unflushed_streams:
            self._loop.call_soon(self._flush_streams)
        self._unflushed_streams.append(stream)

    def _flush_streams(self) -> None:
        streams, self._unflushed_streams = self._unflushed_streams, []
        for stream in streams:
            stream.flush()

    def tcp_info(self, connection: Connection) -> bytes:
        """The kernel's struct tcp_info of a connection; empty once its stream is closed."""
        return connection.wire.tcp_info() if isinstance(connection.wire, TcpStream) else b""

    def set_tcp_option(self, connection: Connection, option: int, value: int | bytes) -> None:
        """Set an option of a connection's socket, unless the kernel refuses it."""
        if isinstance(connection.wire, TcpStream):
            connection.wire.set_option(option, value)

    def status(self) -> MeshStatus:
        return read_status(self.router, self.format_time)

    def overview(self) -> MeshStatus:
        """The status with the numbers of peers and links in place of their lists."""
        return read_overview(self.router, self.format_time)

    def format_time(self, when: float) -> str:
        """The loop's time as a date in the format that scripts parse: nanoseconds, and seconds since the start."""
        at = time.time() + when - self._loop.time()
        date = datetime.fromtimestamp(int(at), UTC).strftime("%Y-%m-%d %H:%M:%S")
        return f"{date}.{int(at % 1 * 1e9):09d} +0000 UTC m={when - self._started:+.9f}"

    # --- resolving and dialling ---

    async def _update_addresses(self, peer: DirectPeer) -> None:
        """Resolve a direct peer again. If that fails, its previous addresses stay."""
        try:
            result = await self._resolve_peer(peer.given)
        finally:
            self._resolving.remove(peer.given)
        maker = self.router.connection_maker
        if isinstance(result, str) or peer.given not in maker.direct_peers:
            return
        if set(result.addresses) != set(peer.addresses):
            self._log.info("%s now resolves to %s", peer.given, ", ".join(result.addresses))
            maker.add_direct_peers([result])

    async def _resolve_peer(self, peer: str) -> DirectPeer | str:
        split = split_peer(peer)
        if isinstance(split, str):
            return split
        host, port = split
        dial_port = port if port is not None else self._config.port
        if is_address(host):
            address = ip_address(host)
            unmapped = address.ipv4_mapped if isinstance(address, IPv6Address) else None
            return DirectPeer(peer, (address_text((str(unmapped or address), dial_port)),), port is not None)
        try:
            async with asyncio.timeout(self.timing.resolve_timeout):
                hosts = order_hosts(await self._look_up_host(host))
        except TimeoutError:
            return f"lookup {host}: i/o timeout"
        except UnicodeError:
            # Not a valid host name (an empty label, or one that is too long), so no resolver is asked.
            return f"lookup {host}: no such host"
        except OSError as error:
            text = "no such host" if error.errno == socket.EAI_NONAME else error.strerror
            return f"lookup {host}: {text}"
        return DirectPeer(peer, tuple(address_text((host, dial_port)) for host in hosts), port is not None)

    async def _look_up_host(self, host: str) -> list[str]:
        """Raises OSError, UnicodeError, TimeoutError."""
        lookup = asyncio.ensure_future(self._loop.getaddrinfo(host, None, type=socket.SOCK_STREAM))
        try:
            if (resolve_directly := self.resolve_directly) is not None:
                await asyncio.wait([lookup], timeout=_HOST_RESOLVER_S)
                if (not lookup.done() or lookup.exception()) and (addresses := await resolve_directly(host)):
                    return addresses
            results = await lookup
        finally:
            lookup.cancel()
        return [str(result[4][0]) for result in results]

    def _start_dial(self, address: str, attempt: int) -> None:
        self._start_task(self._dial_address(address, attempt), f"dialling {address}")

    async def _dial_address(self, address: str, attempt: int) -> None:
        host, _, port = address.rpartition(":")
        host = host.strip("[]")
        local = (self._config.host, 0) if self._config.host else None
        await self.may_dial.wait()
        try:
            async with self._dial_slots:
                await self._connect_stream(TcpStream(self, attempt), (host, int(port)), local)
        except AddressGoneError as error:
            self.router.connection_maker.on_dial_failed(address, error)
        except (OSError, ValueError) as error:
            reason = "i/o timeout" if isinstance(error, TimeoutError) else _connect_error_text(error)
            source = ":0" if local is None else address_text(local)
            self.router.connection_maker.on_dial_failed(address, MeshError(f"dial tcp {source}->{address}: {reason}"))

    async def _connect_stream(self, stream: TcpStream, remote: tuple[str, int], local: tuple[str, int] | None) -> None:
        """Raise AddressGoneError if the source address is lost, since the kernel would not choose another for a SYN."""
        source_lost: asyncio.Future[None] = self._loop.create_future()
        if source := self._config.host or _find_source_address(remote[0]):
            self._dial_sources[source_lost] = source
        if get_mark():
            dial = self._loop.create_task(self._connect_marked_socket(stream, remote, local))
        else:
            dial = self._loop.create_task(self._loop.create_connection(lambda: stream, *remote, local_addr=local))
        outcomes: set[asyncio.Future[Any]] = {dial, source_lost}
        try:
            with stream.drop_if_cancelled():
                for wait in (self.timing.dial_timeout, self.timing.dial_recheck):
                    if not dial.done():
                        await asyncio.wait(outcomes, timeout=wait, return_when=asyncio.FIRST_COMPLETED)
                if not dial.done() and stream.abandon():
                    if source_lost.done():
                        raise AddressGoneError(f"this host no longer has the address {source}")
                    raise TimeoutError
                await dial
                if not stream.has_connection:
                    raise ConnectionResetError(errno.ECONNRESET, "reset before the first byte")
        finally:
            dial.cancel()
            self._dial_sources.pop(source_lost, None)

    async def _connect_marked_socket(
        self, stream: TcpStream, remote: tuple[str, int], local: tuple[str, int] | None
    ) -> tuple[asyncio.Transport, TcpStream]:
        """Connect a socket with the mark.

        asyncio cannot set an option of the sockets that it creates, and the mark decides on the SYN's route.
        """
        family = socket.AF_INET6 if ":" in remote[0] else socket.AF_INET
        sock = open_marked_socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        try:
            if local is not None:
                sock.bind(local)
            await self._loop.sock_connect(sock, remote)
        except BaseException:
            sock.close()
            raise
        connection = await self._loop.create_connection(lambda: stream, sock=sock)
        if stream.is_lost:
            # uvloop has closed the descriptor before it adopted `sock`, which would later close its next owner's.
            sock.detach()
        return connection

    # --- accepting ---

    async def accept_connections(self) -> None:
        """Accept until cancelled, at a limited rate, so that a flood leaves time for other work. May be restarted."""
        listener, loop = self._listener, self._loop
        assert listener is not None, "start comes first"
        accepts = TokenBucket(_ACCEPT_BURST, _ACCEPTS_PER_S)
        warnings = TokenBucket(1, 1 / self.timing.accept_log_interval)
        while True:
            try:
                batch = [await loop.sock_accept(listener), *_accept_backlog(listener, self._accept_batch - 1)]
            except OSError as error:
                # No file descriptor is left, or the peer gave up: the listener must survive both.
                if warnings.take(loop.time()):
                    self._log.warning("unable to accept a connection: %s", error)
                await asyncio.sleep(self.timing.accept_retry)
                continue
            await asyncio.gather(
                *(self._admit_socket(accepted, normalise_address(remote)[0]) for accepted, remote in batch)
            )
            accepts.charge(loop.time(), len(batch))
            if delay := accepts.delay(loop.time()):
                await asyncio.sleep(delay)

    async def _admit_socket(self, accepted: socket.socket, host: str) -> None:
        if not self.router.may_accept(host):
            accepted.close()
            return
        stream = TcpStream(self, 0)
        try:
            with stream.drop_if_cancelled():
                await self._loop.connect_accepted_socket(lambda: stream, accepted)
        except OSError:
            accepted.close()

    def _start_task(self, coroutine: Coroutine[None, None, None], activity: str) -> None:
        task = self._loop.create_task(self._log_failure(coroutine, activity))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        # A task that is cancelled before its first step never awaits the coroutine.
        task.add_done_callback(lambda _: coroutine.close())

    async def _log_failure(self, coroutine: Coroutine[None, None, None], activity: str) -> None:
        try:
            await coroutine
        except Exception:
            self._log.exception("unexpected error while %s", activity)


def _accept_backlog(listener: socket.socket, limit: int) -> Iterator[tuple[socket.socket, Any]]:
    """Accept more connections at once: a busy loop iterates slowly, and at one per iteration most would time out."""
    with contextlib.suppress(OSError):
        for _ in range(limit):
            yield listener.accept()


def _limit_to_descriptors(limits: Limits) -> Limits:
    """Limit pending handshakes and dial attempts, so that peers, containers and files still get descriptors."""
    allowed, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if allowed == resource.RLIM_INFINITY:
        return limits
    share = max(8, allowed // _DESCRIPTOR_SHARE)
    return limits._replace(pending_handshakes=min(limits.pending_handshakes, share), dials=min(limits.dials, share))


def open_listener(host: str, port: int) -> socket.socket:
    """A TCP listener on `host`, or else a dual-stack one. Raises OSError."""
    family = socket.AF_INET if host and ip_address(host).version == 4 else socket.AF_INET6
    if not host and not socket.has_dualstack_ipv6():
        family = socket.AF_INET
    sock = open_marked_socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, _MAX_SEGMENT_BYTES)
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0 if not host else 1)
        sock.bind((host, port))
        sock.listen(_BACKLOG)
    except OSError:
        sock.close()
        raise
    return sock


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
            hint = f"; write an IPv6 address in brackets: [{peer}]" if is_address(peer) else ""
            return f"address {peer}:0: too many colons in address{hint}"
        host, colon, port_text = peer.partition(":")
        if colon and not port_text:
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


def is_local_address(address: str) -> bool:
    """Whether this host has an address. True if unknown (an IPv6 address without its scope)."""
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((address, 0))
        except OSError as error:
            return error.errno != errno.EADDRNOTAVAIL
        # With `ip_nonlocal_bind`, any address can be bound. IPv4 finds no route from it, and IPv6 never chooses it.
        if ":" in address and is_address(address) and not ip_address(address).is_unspecified:
            source = _find_source_address(address)
            return source is not None and ip_address(source) == ip_address(address)
        return probe.connect_ex((address, 0)) not in (errno.ENETUNREACH, errno.EINVAL)


def _find_source_address(host: str) -> str | None:
    """Return the source address of the route to an IP address, if there is a route. Nothing is sent."""
    if is_address(host):
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        with contextlib.suppress(OSError), open_marked_socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((host, 0))
            return str(probe.getsockname()[0])
    return None


def _connect_error_text(error: Exception) -> str:
    """The operating system's error text, in the format that scripts parse."""
    code = getattr(error, "errno", None)
    text = os.strerror(code).lower() if isinstance(code, int) and code > 0 else str(error)
    return f"connect: {text}"
