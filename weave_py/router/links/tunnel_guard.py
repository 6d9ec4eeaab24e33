"""Keeps the sets of `weave_py.router.bridge.firewall.tunnel_guard` in step with the peers.

A peer accepts our address once it has our features, so its elements are written before those are sent. They stay for as
long as it may still accept that address: while a connection or the kernel's data path uses them, and for a while after.
The links by which we accept a peer's VXLAN end sooner, since that peer guards a closed link only for the same while.
"""

import asyncio
import logging
import re
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import Future
from functools import partial

from fastdp.forwarder import PORT_FEATURE
from linux.background import OrderedWriter
from linux.errors import is_interruption
from linux.netlink.links import is_name_in_use
from linux.nft.wire import NftError, NftSession
from mesh.base.extensions import is_weave_net
from mesh.base.names import PeerName
from mesh.router import Router
from mesh.session.connection import Connection
from mesh.tcp_stream import TcpStream
from weave_py.router.bridge.firewall import tunnel_guard as sets
from weave_py.router.bridge.firewall.rules import TABLE
from weave_py.router.bridge.firewall.tunnel_guard import SetElement
from weave_py.router.links.datapaths.assembly import DataPaths
from weave_py.shared.runtime.component import Component
from weave_py.shared.runtime.finding import Severity
from weave_py.shared.runtime.problems import Problem, ProblemType
from weave_py.shared.runtime.reconciler import Reconciler
from weave_py.shared.runtime.timing import TIMING

_TUNNEL_LINK_LINGER_S = 30.0  # an ended link must close well before the peer's guard of it ends
_MAX_PORT = 65535
_TUNNEL_OPEN = ProblemType(
    "tunnel-open",
    "firewall",
    Severity.ERROR,
    "the tunnel may be open to other processes: {error}",
    "remove the cause; the router then closes it by itself",
    line="unable to close the tunnel to other processes: {error}",
)


def _get_linger(element: SetElement) -> float:
    return _TUNNEL_LINK_LINGER_S if sets.is_link(element) else TIMING.tunnel_guard_linger


class TunnelGuard(Component):
    """Keeps the sets of the rules that close the tunnel to this host's processes.

    `list_peers` returns the addresses of the direct peers, whose kernels may accept ours without their routers.
    """

    name = "tunnel-guard"

    def __init__(
        self,
        router: Router,
        datapaths: DataPaths,
        list_peers: Callable[[], Collection[str]],
        read_version: Callable[[], object],
        log: logging.Logger,
    ) -> None:
        self._router = router
        self._datapaths = datapaths
        self._list_peers = list_peers
        self._read_version = read_version
        self._log = log
        # The session stays open, since closing a session waits for the kernel to free what it has deleted. It is
        # unwatched, or every new peer would empty the flow cache.
        self._session: NftSession | None = None
        # Only this thread uses the session, since a transaction waits for those of all other programs.
        self._writer = OrderedWriter(self.name)
        self._last_write: Future[None] | None = None
        # When each element was last needed, on the monotonic clock.
        self._needed_at: dict[SetElement, float] = {}
        # The elements that the last check needed, and what they follow from. Any call from the mesh outdates them.
        self._needed: set[SetElement] = set()
        self._inputs: object = None
        # The version of the rules in which the sets were last compared with that.
        self._version: object = None
        # The peers whose sleeve has moved since the last check. A further move waits for the next one.
        self._moved: set[PeerName] = set()
        self._failure = Problem(_TUNNEL_OPEN, log, threshold=3)
        router.on_peer_may_accept = self._guard_connection
        datapaths.on_sleeve_moved = self._guard_moved_sleeve

    async def start(self) -> None:
        self._run_logged(self._adopt_elements)
        self._add_elements(sets.encode_vxlan_ports(self._datapaths.list_vxlan_ports()))
        if self._last_write and not self._last_write.done():
            await asyncio.wrap_future(self._last_write)

    async def run(self) -> None:
        async def check() -> None:
            await asyncio.wrap_future(self.update_elements(time.monotonic()))

        await Reconciler(self.name, check, self._log, interval=TIMING.rules_check).run(at_once=False)

    async def stop(self) -> None:
        await asyncio.wrap_future(self._writer.submit(self._close_session))

    def list_failures(self) -> Iterable[str]:
        return [_TUNNEL_OPEN.text.format(error=self._failure.error)] if self._failure.is_set else []

    def update_elements(self, now: float) -> Future[None]:
        """Remove the elements that have expired, and restore those that another program has changed."""
        paths = self._datapaths
        parts = self._router.all_connections(), paths.list_vxlan_hosts(), paths.list_vxlan_ports(), self._list_peers()
        inputs = [list[object](part) for part in parts]
        if inputs != self._inputs or paths.has_per_peer_devices:
            self._inputs, self._needed = inputs, set(self._list_needed())
        expired = [
            key for key in self._needed_at.keys() - self._needed if now - self._needed_at[key] >= _get_linger(key)
        ]
        if expired or self._needed.difference(self._needed_at):
            self._version = None
        self._needed_at.update(dict.fromkeys(self._needed, now))
        for key in expired:
            del self._needed_at[key]
        self._moved.clear()
        return self._writer.submit(partial(self._run_logged, partial(self._repair_sets, set(self._needed_at))))

    # --- what is needed ---

    def _list_needed(self) -> Iterator[SetElement]:
        linked = set()
        for connection in self._router.all_connections():
            if connection.active or (not connection.silent and self._router.allows_cleartext(connection)):
                elements = list(self._list_elements(connection))
                yield from elements
                if connection.active and any(map(sets.is_link, elements)):
                    linked.add(connection.remote[0])
        if ports := self._datapaths.list_vxlan_ports():
            yield from sets.encode_vxlan_ports(ports)
            served = self._datapaths.list_vxlan_hosts()
            hosts = {*served, *self._list_peers()}
            for element in self._needed_at:
                address, port = sets.decode_peer(element)
                if sets.is_link(element):
                    # A connection's link replaces the earlier ones of its peer.
                    if address in served and address not in linked:
                        yield element
                # Sleeve accepts nothing without a connection.
                elif address in hosts and (port is None or port in ports):
                    yield element
        if self._datapaths.has_per_peer_devices:
            devices = ((element, sets.decode_device(element)) for element in self._needed_at)
            yield from (element for element, name in devices if name and is_name_in_use(name))

    def _list_elements(self, connection: Connection) -> Iterator[SetElement]:
        address, port = self._find_mesh_port(connection)
        if connection.features is not None:
            yield sets.encode_host(address)
        if connection.punched:
            return
        if self._datapaths.has_fastdp and port < _MAX_PORT:
            yield sets.encode_endpoint(address, port + 1)
            for own_port in self._list_arrival_ports(connection):
                yield sets.encode_link(address, connection.local[0], own_port)
        has_device = self._datapaths.has_per_peer_devices and connection.features is not None
        if has_device and (short_id := self._router.short_id(connection.name)) is not None:
            yield sets.encode_peer_device(short_id)
        if not connection.encrypted_overlay and not self._checks_source_port(connection):
            learned = self._datapaths.find_sleeve_address(connection.name) if connection.active else None
            # A heartbeat may have any source, and must not close a port of a third machine.
            yield sets.encode_endpoint(*(learned if learned and learned[0] == address else (address, port)))

    def _list_arrival_ports(self, connection: Connection) -> set[int]:
        """Return the ports at which the peer's VXLAN may arrive.

        A peer that we have dialled sends to its own port, which differs from the dialled one behind a port forward.
        """
        if connection.features is None:
            return set()
        announced = connection.features.raw.get(PORT_FEATURE, "")
        if connection.outbound and re.fullmatch("[0-9]{1,5}", announced) and int(announced) <= _MAX_PORT:
            return {int(announced)}
        return {self._find_mesh_port(connection)[1] + 1, self._router.config.port + 1}

    def _find_mesh_port(self, connection: Connection) -> tuple[str, int]:
        """Return the peer's address, and the mesh port of the end that has accepted the connection."""
        return connection.remote if connection.outbound else (connection.remote[0], self._router.config.port)

    def _checks_source_port(self, connection: Connection) -> bool:
        """Return whether the peer's sleeve accepts only our own port, as Weave Net's does not.

        Before its features are known, an existing connection to the same address decides.
        """
        known = (other for other in self._router.connections.values() if other.remote[0] == connection.remote[0])
        features = connection.features or next(known, connection).features
        return features is not None and not is_weave_net(features.raw)

    # --- calls from the mesh and from sleeve ---

    def _guard_connection(self, connection: Connection) -> None:
        ports = sets.encode_vxlan_ports(self._datapaths.list_vxlan_ports())
        self._inputs, unneeded = None, []
        if connection.features is not None and (connection.encrypted_overlay or self._checks_source_port(connection)):
            sleeve = sets.encode_endpoint(*self._find_mesh_port(connection))
            others = (other for other in self._router.connections.values() if other.remote[0] == connection.remote[0])
            if sleeve in self._needed_at and not any(sleeve in self._list_elements(other) for other in others):
                del self._needed_at[sleeve]
                unneeded.append(sleeve)
        self._add_elements((*self._list_elements(connection), *ports), unneeded)
        if self._last_write and not self._last_write.done() and isinstance(connection.wire, TcpStream):
            # Our features must not overtake the elements, whichever connection has caused their write.
            connection.wire.hold_until(asyncio.wrap_future(self._last_write))

    def _guard_moved_sleeve(self, peer: PeerName) -> None:
        self._inputs = None
        if peer not in self._moved and (connection := self._router.connections.get(peer)) is not None:
            self._moved.add(peer)
            self._add_elements(self._list_elements(connection))

    # --- the kernel ---

    def _add_elements(self, elements: Iterable[SetElement], removed: Collection[SetElement] = ()) -> None:
        needed = dict.fromkeys(elements, time.monotonic())
        added = needed.keys() - self._needed_at.keys()
        self._needed_at.update(needed)
        if added or removed:
            # The peer's first heartbeat follows at once, and the next one only after seconds.
            change = partial(sets.change_elements, table=TABLE, added=added, removed=removed)
            self._last_write = self._writer.write(partial(self._run_logged, change))

    def _adopt_elements(self, session: NftSession) -> None:
        self._needed_at.update(dict.fromkeys(sets.read_elements(session, TABLE), time.monotonic()))

    def _repair_sets(self, needed: set[SetElement], session: NftSession) -> None:
        if (version := self._read_version()) != self._version:
            try:
                present = sets.read_elements(session, TABLE)
            except NftError as error:
                if not is_interruption(error):
                    raise
                # That is no sign of a fault. The next check compares again.
                sets.change_elements(session, TABLE, needed, ())
                return
            if present != needed:
                sets.change_elements(session, TABLE, needed - present, present - needed)
            self._version = version
            self._failure.clear()

    def _close_session(self) -> None:
        if self._session is not None:
            self._session.close()
            self._session = None

    def _run_logged(self, use_kernel: Callable[[NftSession], None]) -> None:
        try:
            self._session = self._session or NftSession(unwatched=True)
            use_kernel(self._session)
        except (NftError, OSError) as error:
            self._version = None
            self._failure.set(error=str(error))
