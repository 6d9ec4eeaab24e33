"""Decides which addresses are worth dialling; `connection_maker` decides when. Sans-IO.

They are the addresses of direct peers, which the operator gave, of discovered peers, of peers that NAT traversal has
verified or punched, of absent peers that were connected before, and of peers that were lost with an address of this
host. The book also remembers the last connection at an address, which the next one replaces.
Source: docs/protocol/handshake.md, "Connection maker".

The addresses of a name that the operator has given are tried in the order of RFC 8305.
"""

from collections.abc import Iterable, Mapping
from itertools import zip_longest
from math import inf
from typing import NamedTuple

from mesh.base.context import Context
from mesh.base.errors import PeerTimeoutError
from mesh.base.interfaces import OverlayError
from mesh.base.names import PeerName
from mesh.peering.discovery import Discovery, with_port
from mesh.peering.remembered_peers import RememberedPeers
from mesh.peering.targets import Target
from mesh.session.connection import Connection
from mesh.topology.local_router import LocalRouter

# Further addresses of a name are ignored.
MAX_ADDRESSES = 8
# A replacing connection gets a lower uid than the old one. Below this bound, its uid would be easy to guess.
_MIN_UID_BOUND = 1 << 40


class DirectPeer(NamedTuple):
    """A peer as the operator gave it, with the addresses that its name resolved to, the preferred one first."""

    given: str
    addresses: tuple[str, ...]
    explicit_port: bool


def order_hosts(hosts: Iterable[str]) -> list[str]:
    """Alternate between the address families. IPv4 comes first, since Weave Net carries frames over IPv4 only."""
    unique = dict.fromkeys(hosts)
    pairs = zip_longest((host for host in unique if ":" not in host), (host for host in unique if ":" in host))
    return [host for pair in pairs for host in pair if host][:MAX_ADDRESSES]


def find_alternatives(peers: Iterable[DirectPeer]) -> dict[str, tuple[str, ...]]:
    """Return all addresses of a name by each of them. An address that the operator has also given alone has none."""
    peers = list(peers)
    alone = {peer.addresses[0] for peer in peers if len(peer.addresses) == 1}
    return {address: peer.addresses for peer in peers for address in peer.addresses if address not in alone}


class LostConnection(NamedTuple):
    """A closed connection that the peer may still hold, so that it would refuse a new one as a duplicate.

    Weave Net 2.8 prefers the new connection only if its uid is below `uid_bound`; 0 means no bound.
    """

    uid: int = 0
    uid_bound: int = 0
    expires_at: float = 0.0
    # Why we close it, if it is still open when the new one is ready.
    reason: str = "replaced, since it did not answer"
    # Its error, if we had dialled it and it has timed out, on TCP or on all its data paths.
    timeout: str | None = None


class AddressBook:
    """The addresses (`ip:port`) of one router's peers. A change reaches `addresses` at the next search."""

    def __init__(self, router: LocalRouter, discovery: Discovery, context: Context) -> None:
        self._router, self._topology, self._config = router, router.topology, router.config
        self._scheduler, self._timing = context.scheduler, context.timing
        self._discovery = discovery
        self.direct_peers: dict[str, DirectPeer] = {}
        # For a name with several addresses: all of them, by each one.
        self.alternatives: dict[str, tuple[str, ...]] = {}
        # The result of the last search: addresses to dial, with the seconds to wait for an inbound connection first.
        self.addresses: dict[str, float] = {}
        self._discovered: set[str] = set()
        # The address on a common LAN that NAT traversal has verified for a peer, with the wait before it is dialled.
        self.verified: dict[PeerName, tuple[str, float]] = {}
        self._verified_before: set[str] = set()
        # Addresses of the last search that are dialled whatever the degree: redialled, remembered, verified, punched,
        # and `lasting`.
        self.beyond_degree: set[str] = set()
        # In a sparse mesh: the addresses of the direct peers, if those are few. They are always connected.
        self.lasting: set[str] = set()
        # The addresses whose failures are not shown: they are only remembered, or would replace a punched link.
        self.unreported: set[str] = set()
        # The addresses of peers with a punched link, which a TCP connection would replace.
        self.punched: dict[str, PeerName] = {}
        # Addresses given with a port. A peer that connected to us from such a host may listen on another port.
        self.with_explicit_port: set[str] = set()
        # Addresses of peers that were lost because this host lost an address, and when that happened.
        self.redials: dict[str, tuple[PeerName, float]] = {}
        self.remembered = RememberedPeers(router, context)
        # The addresses of the last search that have no other source than `remembered`.
        self.only_remembered: set[str] = set()
        self._lost: dict[str, LostConnection] = {}

    @property
    def direct_addresses(self) -> set[str]:
        return {address for peer in self.direct_peers.values() for address in peer.addresses}

    def list_alternatives(self, address: str) -> tuple[str, ...]:
        """This address, and the others of the same name."""
        return self.alternatives.get(address, (address,))

    def is_direct(self, address: str) -> bool:
        """Whether an address belongs to a direct or redialled peer."""
        return address in self.redials or any(address in peer.addresses for peer in self.direct_peers.values())

    def expects_peer(self, connection: Connection) -> bool:
        """Whether a dialled peer is accepted although the topology lacks it."""
        return self.is_direct(connection.address) or self.remembered.accepts(connection)

    def find_listening_address(self, connection: Connection) -> str:
        return connection.address if connection.outbound else with_port(connection.address, self._config.port)

    # --- lost connections ---

    def lost_connection(self, address: str) -> LostConnection:
        """The last connection to the peer at this address; its uid is 0 if there was none."""
        return next(filter(None, map(self._lost.get, self.list_alternatives(address))), LostConnection())

    def was_neighbour(self, connection: Connection) -> bool:
        """Whether a connection to this peer's address has recently left the mesh."""
        return self.lost_connection(self.find_listening_address(connection)).expires_at > self._scheduler.now()

    def on_disconnected(self, connection: Connection, address: str = "") -> None:
        """Remember a connection that left the mesh. The peer may not learn of that, since a reset can be lost.

        `address` is where the peer will be dialled, by default the connection's address.
        """
        if connection.punched:
            return
        expires_at = self._scheduler.now() + self._timing.lost_connection_memory
        # Choosing a lower uid delays the handshake, which is needless if the peer closed the connection itself.
        bound = 0 if connection.ended_by_peer or connection.uid < _MIN_UID_BOUND else connection.uid
        if connection.ended_by_peer:
            self.remembered.on_ended_by_peer(connection.name)
        address = address or self.find_listening_address(connection)
        has_timed_out = connection.outbound and isinstance(connection.error, (PeerTimeoutError, OverlayError))
        timeout = str(connection.error) if has_timed_out else None
        self._lost[address] = LostConnection(connection.uid, bound, expires_at, timeout=timeout)

    def on_local_address_lost(self, connection: Connection) -> None:
        """Plan to redial the peer of this connection, which does not know this host's new address."""
        if not connection.punched and (connection.outbound or self._config.discovery):
            self.redials[self.find_listening_address(connection)] = connection.name, self._scheduler.now()

    def expect_replacement(self, connection: Connection, address: str) -> None:
        """Let the next connection to this address replace one that passes NAT."""
        lost = LostConnection(connection.uid, 0, self._scheduler.now() + self._timing.attempt_timeout)
        self._lost[address] = lost._replace(reason="replaced by a connection without NAT")

    def on_connected(self, connection: Connection) -> None:
        self.redials.pop(connection.address, None)
        self._cancel_redials(connection.name)
        listening = self.find_listening_address(connection)
        if self._config.discovery and not connection.punched:
            self.remembered.on_connected(connection, listening, is_direct=self.is_direct(listening))
        for address in self.list_alternatives(listening):
            self._lost.pop(address, None)

    def forget_peer(self, name: PeerName) -> bool:
        """Forget where a peer was verified or lost, and return whether there was such an address."""
        was_redialled = self._cancel_redials(name)
        return self.verified.pop(name, None) is not None or was_redialled

    def cancel_failed_redial(self, address: str) -> bool:
        """Leave a peer to discovery, and return True, if it is in the mesh but not here: it may have moved too."""
        name, lost_at = self.redials.get(address, (None, inf))
        if name in self._router.routes.unicast_all and self._scheduler.now() - lost_at >= self._timing.redial_grace:
            del self.redials[address]
            return True
        return False

    def _cancel_redials(self, name: PeerName) -> bool:
        """Stop redialling a peer, and return whether it was being redialled."""
        addresses = [address for address, (peer, _) in self.redials.items() if peer == name]
        for address in addresses:
            del self.redials[address]
        return bool(addresses)

    # --- the search ---

    def search_addresses(self, targets: Mapping[str, Target]) -> set[str]:
        """Collect the addresses to dial. Return those whose backoff should end, since they may answer now."""
        now = self._scheduler.now()
        direct_peers = self.direct_peers.values()
        self.with_explicit_port = {address for peer in direct_peers if peer.explicit_port for address in peer.addresses}
        self.alternatives = find_alternatives(direct_peers)
        oldest = now - self._timing.lost_connection_memory
        self.redials = {address: row for address, row in self.redials.items() if row[1] > oldest}
        self._lost = {address: lost for address, lost in self._lost.items() if lost.expires_at > now}
        discovered = self._discovery.discover(targets) if self._config.discovery else {}
        # Another router now reaches these addresses, so they may answer us too.
        promising = discovered.keys() - self._discovered if self._router.density.degree is None else set()
        self._discovered = set(discovered)
        self.addresses = discovered | dict.fromkeys((*self.direct_addresses, *self.redials), 0.0)
        # Until its timeout, a peer that is not redialled keeps a half-open connection and counts it as a neighbour.
        timed_out = now - self._timing.read_timeout
        self.beyond_degree = {address for address, (_, lost_at) in self.redials.items() if lost_at > timed_out}
        density = self._router.density
        has_few = density.is_sparse and 2 * len(direct_peers) <= (density.degree or 0)
        self.lasting = self.direct_addresses if has_few else set()
        self.beyond_degree |= self.lasting
        if self._config.discovery:
            promising |= self._add_further_addresses()
        return promising

    def _add_further_addresses(self) -> set[str]:
        """Add the addresses of remembered, verified and punched peers. Return those whose backoff should end."""
        self.verified = {name: entry for name, entry in self.verified.items() if self._topology.knows(name)}
        verified = dict(entry for name, entry in self.verified.items() if not self._has_tcp_connection(name))
        punched = self.punched = self._discovery.discover_punched()
        remembered = self._schedule_remembered()
        self.only_remembered = remembered.keys() - {*self.addresses, *verified, *punched}
        self.beyond_degree.update(verified, punched, self.only_remembered)
        replacing = {address for name, (address, _) in self.verified.items() if name in self._router.connections}
        unreported = {*self.only_remembered, *punched, *(replacing & verified.keys())} - self.addresses.keys()
        # A peer that has lost its punched link must not wait for the end of a long backoff.
        promising = self.unreported - unreported
        self.unreported = unreported
        # A host of another site may have had the same private address.
        promising.update(address for address in verified.keys() - self._verified_before if not verified[address])
        self._verified_before = set(verified)
        self.addresses = remembered | dict.fromkeys(punched, 0.0) | self.addresses | verified
        return promising

    def _schedule_remembered(self) -> dict[str, float]:
        """The remembered addresses with their waits. One link suffices, and a restarted peer makes that by itself."""
        self.remembered.count_absences()
        first = self._timing.restart_grace if self._router.connections else 0.0
        addresses = enumerate(self.remembered.list_addresses(), 1)
        waits = {address: first + place * self._timing.remembered_spacing for place, address in addresses}
        # Frames wait for the neighbours of our predecessor.
        return waits if first else waits | dict.fromkeys(filter(self.remembered.is_link_expected, waits), 0.0)

    def _has_tcp_connection(self, name: PeerName) -> bool:
        connection = self._router.connections.get(name)
        return connection is not None and not connection.punched
