"""Passes the descriptors of `linux.descriptors` from a router to its successor.

systemd stores them, also across a crash. Any other router listens on a Unix socket beside its state. A successor sends
its *scope*, receives the descriptors, and waits for the state's lock, since the request also stops the router.
Before that, it can ask whether the router works.

The TAP device is a way into the tunnel, so both ends require their own user at the other end. That user can read the
passwords anyway. The scope is a digest of the settings that decide what is bound and attached. If it differs, nothing
passes: an old socket could occupy a new address, and an old TAP device has the programs of another data path.
"""

import asyncio
import contextlib
import json
import logging
import os
import socket
import struct
import zlib
from collections.abc import Awaitable, Callable, Iterator

from linux import descriptors
from weave_py.shared import systemd
from weave_py.shared.config.settings import Settings
from weave_py.shared.runtime.component import Component, Tasks

# An event loop that does not answer in this time hangs.
_ANSWER_TIMEOUT_S = 5.0
# Some sockets are opened after the start, such as the DNS server's on the bridge.
_CLAIM_TIMEOUT_S = 5.0
_MAX_MESSAGE_BYTES, _MAX_DESCRIPTORS = 8192, 64
_QUERY = b"works?"  # sent in place of a scope, and answered with a JSON boolean
_CREDENTIALS = struct.Struct("iII")  # struct ucred


def compute_scope(settings: Settings) -> str:
    """Return a digest that is equal for routers which can use each other's descriptors."""
    namespace = os.stat("/proc/self/ns/net").st_ino
    sockets = settings.host, settings.port, settings.router_mark, settings.no_dns, settings.dns_address
    devices = settings.bridge, settings.fastdp, settings.flow_cache
    return f"{zlib.crc32(repr((namespace, *sockets, settings.http_address, *devices)).encode()):08x}"


@contextlib.contextmanager
def _locate_socket(prefix: str) -> Iterator[str]:
    """Yield a path of the socket that fits into an address, however deep the state lies. Raises OSError."""
    directory, name = os.path.split(f"{prefix}data.sock")
    descriptor = os.open(directory or ".", os.O_PATH | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{descriptor}/{name}"
    finally:
        os.close(descriptor)


def _is_own_user(sock: socket.socket) -> bool:
    _, user, _ = _CREDENTIALS.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
    return bool(user == os.geteuid())


def _send_request(prefix: str, request: bytes) -> tuple[bytes, list[int]]:
    """Return the answer of this state's router, and the descriptors in it. Raises OSError."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as sock:
        sock.settimeout(_ANSWER_TIMEOUT_S)
        with _locate_socket(prefix) as path:
            sock.connect(path)
        if not _is_own_user(sock):
            raise PermissionError("another user listens on the socket")
        sock.send(request)
        return socket.recv_fds(sock, _MAX_MESSAGE_BYTES, _MAX_DESCRIPTORS)[:2]


def query_health(prefix: str) -> bool | None:
    """Return whether the router of this state works; None if none answers that could hand over."""
    with contextlib.suppress(OSError, ValueError):
        return bool(json.loads(_send_request(prefix, _QUERY)[0]))
    return None


def request_handover(prefix: str, settings: Settings) -> bool:
    """Ask the router of this state to stop, and inherit its descriptors. Return whether it has agreed."""
    with contextlib.suppress(OSError, ValueError):
        message, numbers = _send_request(prefix, compute_scope(settings).encode())
        received: dict[str, list[int]] = {}
        for name, number in zip(json.loads(message), numbers, strict=True):
            received.setdefault(name, []).append(number)
        descriptors.inherit(received)
        return True
    return False


class Handover(Component):
    """Serves a successor's request, and releases the inherited descriptors that no component wants.

    `stop_router` is called once a successor has the descriptors, and `on_released` after unwanted ones were released.
    """

    def __init__(
        self,
        prefix: str,
        settings: Settings,
        stop_router: Callable[[], None],
        on_released: Callable[[], Awaitable[None]] | None,
        log: logging.Logger,
        *,
        is_working: Callable[[], bool],
    ) -> None:
        self._is_working = is_working
        self._prefix = prefix
        self._scope = compute_scope(settings).encode()
        self._stop_router = stop_router
        self._on_released = on_released
        self._log = log
        self._listener: socket.socket | None = None

    async def start(self) -> None:
        # systemd would restart a router that has handed over.
        if not systemd.is_service():
            try:
                self._listener = await asyncio.to_thread(self._listen)
            except OSError as error:
                self._log.warning(
                    "a replacement will lose frames: unable to create %sdata.sock: %s", self._prefix, error
                )

    def list_tasks(self) -> Tasks:
        tasks = {"handover-release": self._release_unclaimed} if descriptors.list_unclaimed() else {}
        return tasks if self._listener is None else tasks | {"handover": self._serve}

    async def stop(self) -> None:
        if self._listener is not None:
            self._listener.close()
            await asyncio.to_thread(self._remove_socket)

    def _listen(self) -> socket.socket:
        # This router has the state's lock, so an existing socket is that of a killed one.
        self._remove_socket()
        with contextlib.ExitStack() as on_failure, _locate_socket(self._prefix) as path:
            listener = on_failure.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
            listener.setblocking(False)
            listener.bind(path)
            # Nobody can connect before `listen`.
            os.chmod(path, 0o600)
            listener.listen()
            on_failure.pop_all()
        return listener

    def _remove_socket(self) -> None:
        with contextlib.suppress(OSError):
            os.unlink(f"{self._prefix}data.sock")

    async def _serve(self) -> None:
        assert self._listener is not None, "otherwise there is no such task"
        while True:
            sock, _ = await asyncio.get_running_loop().sock_accept(self._listener)
            # A successor that has given up must not stop this router.
            with sock, contextlib.suppress(OSError):
                if _is_own_user(sock) and await self._hand_over(sock):
                    self._log.info("Handing over to a new router")
                    self._stop_router()
                    return

    async def _hand_over(self, sock: socket.socket) -> bool:
        """Answer a request, and return whether it was one to hand over. Raises OSError."""
        async with asyncio.timeout(_ANSWER_TIMEOUT_S):
            scope = await asyncio.get_running_loop().sock_recv(sock, _MAX_MESSAGE_BYTES)
        if scope == _QUERY:
            sock.send(json.dumps(self._is_working()).encode())
        if scope in (b"", _QUERY):
            return False
        kept = descriptors.list_kept() if scope == self._scope else {}
        names = [name for name, numbers in kept.items() for _ in numbers]
        socket.send_fds(sock, [json.dumps(names).encode()], [number for numbers in kept.values() for number in numbers])
        if not kept:
            descriptors.release_all()
        return True

    async def _release_unclaimed(self) -> None:
        await asyncio.sleep(_CLAIM_TIMEOUT_S)
        descriptors.release(*descriptors.list_unclaimed())
        if self._on_released is not None:
            await self._on_released()
