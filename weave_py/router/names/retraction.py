"""Retracts the names of a host whose router has restarted with `--no-dns`.

Peers keep a host's names while its router is away, and only that host can delete them. An empty registry does so as
soon as a peer gossips them. The stored names stay for a later start with DNS.
"""

import logging
import time

from dns.registry import NameRegistry
from mesh.base.names import PeerName
from mesh.router import Router
from weave_py.shared.runtime.component import Component, OpenChannel


class NameRetraction(Component):
    def __init__(self, router: Router, log: logging.Logger) -> None:
        self._registry = NameRegistry(
            router.ourself, ".", router.states.is_kept, time.time, None, log, lambda name, address, size: None
        )

    def open_channels(self, open_channel: OpenChannel) -> None:
        self._registry.attach(open_channel)

    async def load(self) -> None:
        await self._registry.restore_names()

    async def stop(self) -> None:
        await self._registry.stop()

    def on_peer_gone(self, name: PeerName) -> None:
        self._registry.peer_gone(name)
