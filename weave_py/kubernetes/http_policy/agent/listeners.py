"""The listening sockets of a proxy. They belong to weave-http, so that replacing HAProxy loses no connection.

While HAProxy runs, weave-http offers them on a unix socket in the proxy's directory. Its successor fetches them, and
both accept from the same queues until the first one drains. Source: unix(7), SCM_RIGHTS.
"""

import asyncio
import contextlib
import fcntl
import os
import socket
from collections.abc import AsyncIterator, Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from linux.errors import HostError, as_host_error
from weave_py.kubernetes.http_policy.agent.sandbox import PodSandbox
from weave_py.kubernetes.http_policy.wire import choose_listener

_BACKLOG = 4096
_HANDOVER_TIMEOUT_S, _LOCK_POLL_S = 10.0, 0.05
_SCM_MAX_FD = 253


class ListenerKey(NamedTuple):
    """The identity of a listening socket."""

    family: socket.AddressFamily
    port: int  # the proxied port


class PortInUseError(HostError):
    def __init__(self, port: int, error: OSError) -> None:
        super().__init__(f"the proxy for port {port} needs the pod's port {choose_listener(port)}: {error.strerror}")
        self.port = port


class ProxyListeners:
    """The listening sockets of one proxy, which this process offers at `path`. Methods raise HostError and OSError."""

    def __init__(self, path: Path) -> None:
        self.sockets: dict[ListenerKey, socket.socket] = {}
        self._path = path
        self._offer: socket.socket | None = None

    @contextlib.asynccontextmanager
    async def lock_directory(self) -> AsyncIterator[None]:
        """Keep two processes from binding a new port at once. One that hangs is not waited for."""
        self._path.parent.mkdir(mode=0o700, exist_ok=True)
        directory = os.open(self._path.parent, os.O_RDONLY)
        try:
            for _ in range(round(_HANDOVER_TIMEOUT_S / _LOCK_POLL_S)):
                with contextlib.suppress(BlockingIOError):
                    fcntl.flock(directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                await asyncio.sleep(_LOCK_POLL_S)
            yield
        finally:
            os.close(directory)

    async def bind_sockets(self, sandbox: PodSandbox, keys: Collection[ListenerKey]) -> set[int]:
        """Have exactly these sockets. Returns the proxied ports that had none; theirs do not listen yet."""
        for key in self.sockets.keys() - keys:
            self.sockets.pop(key).close()
        missing = {(key.family, choose_listener(key.port)): key for key in keys if key not in self.sockets}
        for offered in await asyncio.to_thread(self._fetch_offers) if missing else ():
            if wanted := missing.pop((offered.family, offered.getsockname()[1]), None):
                self.sockets[wanted] = offered
            else:
                offered.close()
        for (family, port), key in missing.items():
            listener = self.sockets[key] = sandbox.open_socket(family, socket.SOCK_STREAM)
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            try:
                listener.bind(("", port))
            except OSError as error:
                raise PortInUseError(key.port, error) from error
        return {key.port for key in keys} - {key.port for key in keys if key not in missing.values()}

    def start_listening(self) -> None:
        for listener in self.sockets.values():
            listener.listen(_BACKLOG)

    def offer_sockets(self) -> None:
        if self._offer is None:
            self._offer = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
            self._offer.bind(str(self._path))
            self._offer.listen()
            asyncio.get_running_loop().add_reader(self._offer, self._send_sockets, self._offer)

    def has_successor(self) -> bool:
        """Whether another process serves this pod."""
        return bool(list(self._connect_others()))

    def close(self) -> None:
        while self.sockets:
            self.sockets.popitem()[1].close()
        if self._offer is not None:
            asyncio.get_running_loop().remove_reader(self._offer)
            self._offer.close()
            self._offer = None
            self._path.unlink(missing_ok=True)

    def _send_sockets(self, offer: socket.socket) -> None:
        # A client that only checks for a successor has gone already.
        with contextlib.suppress(OSError), offer.accept()[0] as client:
            socket.send_fds(client, [b"\n"], [listener.fileno() for listener in self.sockets.values()])

    def _fetch_offers(self) -> list[socket.socket]:
        offered = []
        for other in self._connect_others():
            with as_host_error("the previous weave-http does not hand over its sockets"):
                offered += [socket.socket(fileno=number) for number in socket.recv_fds(other, 1, _SCM_MAX_FD)[1]]
        return offered

    def _connect_others(self) -> Iterator[socket.socket]:
        for path in set(self._path.parent.glob(f"*{self._path.suffix}")) - {self._path}:
            with socket.socket(socket.AF_UNIX) as other:
                other.settimeout(_HANDOVER_TIMEOUT_S)
                if not other.connect_ex(str(path)):
                    yield other
