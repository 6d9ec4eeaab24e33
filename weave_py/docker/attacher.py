"""Attaches containers to the mesh when they start, if they ask for an address.

There is no proxy in front of the engine.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache, partial
from ipaddress import ip_interface
from typing import Any

from linux.errors import HostError
from weave_py.docker.engine import Engine, NotThereError
from weave_py.docker.interfaces import Addresses
from weave_py.docker.requested_cidrs import MarkError, find_requested_addresses, is_marked
from weave_py.host.containers.attach import Attachment, attach
from weave_py.ipam.inet6 import Families
from weave_py.ipam.interfaces import Cidr, IpamError

# The time limit for allocating an address.
_ADDRESS_LIMIT_S = 60.0
_DEFAULT = "default"
_REMEMBERED_WARNINGS = 256
_PARALLEL_ATTACHES = 64


class Attacher:
    """Attaches containers to one bridge. `attach_all`: includes containers that do not ask for an address."""

    def __init__(
        self,
        addresses: Addresses,
        bridge: str,
        log: logging.Logger,
        *,
        attach_all: bool = False,
        connect: Callable[..., Attachment] = attach,
        families: Callable[[], Families] = Families,
    ) -> None:
        self._addresses = addresses
        self._bridge = bridge
        self._log = log
        self._all = attach_all
        self._connect = connect
        self._families = families
        # A container can make its attach wait by locking its namespace, which must not take the plugin's threads.
        self._threads = ThreadPoolExecutor(_PARALLEL_ATTACHES, "docker-attach")
        # One start causes several events, and needs only one line.
        self._warn_once = lru_cache(_REMEMBERED_WARNINGS)(self._warn)

    async def started(self, engine: Engine, container: Mapping[str, Any]) -> tuple[str, ...]:
        """Attach a started container if it wants that.

        Returns its addresses in the mesh, without prefix. Raises EngineError.
        """
        ident, pid = str(container.get("Id") or ""), (container.get("State") or {}).get("Pid")
        if not pid:
            return ()
        try:
            image = await engine.image_of(container) if is_marked(container) else {}
            warn = partial(self._warn_once, ident, pid)
            forms = find_requested_addresses(container, image, attach_all=self._all, warn=warn)
        except (MarkError, NotThereError) as error:
            self._warn_once(ident, pid, f"it is not attached: {error}")
            return ()
        if not forms:
            return ()
        had = self._addresses.owned().get(ident)
        try:
            cidrs = [await self._address(ident, form) for form in forms]
            families = self._families()
            given = [each for cidr in cidrs for each in families.interfaces(ip_interface(str(cidr)))]
            connect = partial(self._connect, str(pid), given, bridge=self._bridge)
            made = await asyncio.get_running_loop().run_in_executor(self._threads, connect)
        except (IpamError, HostError, ValueError) as error:
            self._log.warning("unable to attach container %s: %s", ident[:12], error)
            if had is None:
                with contextlib.suppress(IpamError):
                    await self._addresses.delete(ident)
            return ()
        if made.added:
            self._log.info("Attached container %s: %s", ident[:12], " ".join(made.added))
        return tuple(str(each.ip) for each in given)

    def _warn(self, ident: str, pid: int, text: str) -> None:
        self._log.warning("Docker's container %.12s: %s", ident, text)

    async def _address(self, ident: str, form: str) -> Cidr:
        """Allocate the address for one form, such as `net:default`. Raises IpamError."""
        kind, _, text = form.partition(":")
        if kind == "net":
            subnet = self._addresses.default_subnet if text == _DEFAULT else self._addresses.subnet(text)
            return await self._addresses.allocate(ident, subnet, is_container=True, timeout=_ADDRESS_LIMIT_S)
        cidr = self._addresses.cidr(text)
        await self._addresses.claim(ident, cidr, is_container=True, timeout=_ADDRESS_LIMIT_S)
        return cidr
