"""Tells the DNS server which replicas work (`dns.replicas`), and publishes the addresses of this host that are unready.

An address with a name is unready while its runtime says so of its container, and from the moment that it loses its
binding. Each router replicates its own on the channel `unready`, which older routers only relay.

A restart must not bring an unhealthy replica back. So a host's addresses outlast its router's incarnation, until the
next one publishes its own or has had the time to. For the same reason a router that stops stores all that it knows.
Source: docs/protocol/extensions.md, "Unready addresses".
"""

import asyncio
import contextlib
import json
import logging
from collections.abc import Callable, Iterable, Iterator
from ipaddress import ip_address

from dns.service import NameService
from mesh.base.names import PeerName
from mesh.gossip.replication import Replica, Update, Version
from mesh.liveness import HostLiveness
from mesh.overlay.bindings import BindingTable
from mesh.overlay.bindings_wire import BindingCodec, Macs
from mesh.router import Router
from mesh.tcp import LoopScheduler
from weave_py.router.containers.bindings import Bindings
from weave_py.router.containers.records import Records
from weave_py.router.daemon.core import CREATE_COMPONENTS, Core
from weave_py.router.replicas.podman import PodmanHealth
from weave_py.shared.runtime.component import Component, OpenChannel, Tasks
from weave_py.shared.runtime.errors import StartError
from weave_py.shared.runtime.timing import TIMING
from weave_py.shared.store.store import Store, StoreError

CHANNEL = "unready"
_STORE_KEY = "unready addresses"
# This takes the place of a binding's MAC address.
_UNREADY = b"\2" + bytes(5)


@CREATE_COMPONENTS.register
def create_components(core: Core) -> Iterator[Component]:
    assert core.dns is not None, "otherwise the feature does not run"
    yield Replicas(core.dns, core.router, core.bindings, core.endpoints.records, core.store, core.log)


class UnreadyTable(BindingTable):
    """The unready addresses of all hosts. Those of an incarnation that has ended stay until `drop_outdated`."""

    def __init__(self, ourself: PeerName, changed: Callable[[bytes], None]) -> None:
        super().__init__(ourself, changed)
        self.outdated: set[PeerName] = set()

    def apply(self, update: Update[Macs]) -> None:
        self.outdated.discard(update.version.origin)
        super().apply(update)

    def drop(self, origin: PeerName) -> None:
        self.outdated.add(origin)

    def restore(self, origin: PeerName, addresses: Iterable[bytes]) -> None:
        """Enter what the previous router knew of another host."""
        super().apply(Update(Version(origin, 0, 0), 0, dict.fromkeys(addresses, _UNREADY)))
        self.outdated.add(origin)

    def drop_outdated(self, origin: PeerName) -> None:
        if origin in self.outdated:
            self.outdated.remove(origin)
            super().drop(origin)


class Replicas(Component):
    """The unready addresses of the mesh, and the liveness of the hosts whose replicas are being looked up."""

    _replica: Replica[Macs]

    def __init__(
        self, dns: NameService, router: Router, bindings: Bindings, records: Records, store: Store, log: logging.Logger
    ) -> None:
        self._dns = dns
        self._bindings = bindings.table
        self._store = store
        self._loop = asyncio.get_running_loop()
        self._table = UnreadyTable(router.ourself, dns.zone.invalidate_address)
        # This host's addresses that have a binding, and those with a name that have lost it.
        self._bound: set[bytes] = set()
        self._unbound: set[bytes] = set()
        # The timers that end what a previous incarnation has published, also one of this router.
        self._expiries: dict[PeerName, asyncio.TimerHandle] = {}
        self._stored: str | None = None
        self._podman = PodmanHealth(dns, records, log)
        selector = dns.zone.replicas
        self._liveness = HostLiveness(
            router,
            LoopScheduler(self._loop),
            take_used=selector.take_used,
            on_change=dns.zone.invalidate_host,
            is_mixed=lambda: self._replica.channel.incarnations.mixed,
        )
        selector.watch, selector.await_reply = self._liveness.watch, self._liveness.await_reply
        selector.is_unready = lambda host, address: host in self._table.claims(address)
        bindings.observers.append(self._on_binding_changed)

    def open_channels(self, open_channel: OpenChannel) -> None:
        self._replica = Replica(CHANNEL, open_channel, BindingCodec(), self._table)
        self._replica.channel.incarnations.subscribe(CHANNEL, self)

    async def load(self) -> None:
        try:
            self._stored = self._store.flag(_STORE_KEY) or "{}"
        except StoreError as error:
            raise StartError(str(error)) from error
        for name, texts in json.loads(self._stored).items():
            host, addresses = PeerName(int(name)), [ip_address(text).packed for text in texts]
            if host == self._table.ourself:
                self._table.set_own(dict.fromkeys(addresses, _UNREADY))
            else:
                self._table.restore(host, addresses)
            self._expire_later(host)

    async def start(self) -> None:
        if own := self._table.own():
            self._replica.publish(own)
        self._dns.on_own_address = self._on_own_address

    def list_tasks(self) -> Tasks:
        return {"podman-health": self._podman.run}

    async def stop(self) -> None:
        self._liveness.stop()
        for timer in self._expiries.values():
            timer.cancel()
        states = ((host, self._table.full_state(host)) for host in sorted(self._table.hosts))
        text = json.dumps({host: [str(ip_address(packed)) for packed in state] for host, state in states if state})
        if self._stored not in (None, text):
            # Without it, the next router only answers with too many addresses for a moment.
            with contextlib.suppress(StoreError):
                await asyncio.to_thread(self._store.set_flag, _STORE_KEY, text)

    # --- previous incarnations ---

    def on_peers(self, appeared: Iterable[PeerName], ended: Iterable[PeerName]) -> None:
        for host in appeared:
            if host in self._table.outdated:
                self._expire_later(host)

    def on_heartbeat(self) -> None:
        """Outdated addresses expire by timers of their own."""

    def on_peer_gone(self, name: PeerName) -> None:
        self._expire_later(name)

    def _expire_later(self, host: PeerName) -> None:
        if host in self._expiries:
            self._expiries[host].cancel()
        self._expiries[host] = self._loop.call_later(TIMING.unready_retention, self._expire, host)

    def _expire(self, host: PeerName) -> None:
        del self._expiries[host]
        self._table.drop_outdated(host)
        if host == self._table.ourself:
            for address in list(self._table.own()):
                self._update_address(address)

    # --- this host's addresses ---

    def _on_own_address(self, container: str, address: str) -> None:
        self._podman.notice_container(container)
        self._update_address(ip_address(address).packed)

    def _on_binding_changed(self, address: bytes) -> None:
        was_bound, was_unbound = address in self._bound, address in self._unbound
        (self._bound.add if address in self._bindings.own() else self._bound.discard)(address)
        # A floating address that has moved to another host still works.
        is_unbound = (was_bound or was_unbound) and not self._bindings.claims(address)
        if is_unbound != was_unbound:
            (self._unbound.add if is_unbound else self._unbound.remove)(address)
            self._update_address(address)

    def _update_address(self, address: bytes) -> None:
        containers = self._dns.list_containers_at(str(ip_address(address)))
        if not containers:
            self._unbound.discard(address)
        is_unready = address in self._unbound or not self._dns.unready.isdisjoint(containers)
        if is_unready != (address in (own := self._table.own())):
            others = {other: mark for other, mark in own.items() if other != address}
            self._replica.publish(self._table.set_own(others | {address: _UNREADY} if is_unready else others))
