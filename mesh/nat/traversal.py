"""NAT traversal for one router: learns its own addresses, reports its neighbours', and receives the channel `nat`.

Theory of operation. The procedure follows ICE (RFC 8445), with the mesh in the place of its servers:

1. Neighbours report a router's server-reflexive addresses (`own_addresses.py`).
2. A router behind NAT sends an offer with its candidates to a peer that TCP has not connected. A common neighbour, the
   rendezvous, relays offer and answer as ordinary unicasts, so it may be of any release (`hole_punching.py`).
3. Both ends send connectivity checks from sleeve's port, which open their NATs for each other (`checks.py`).
4. On the path that works, the ordinary handshake runs over a reliable stream (`association.py`, `stream.py`). The
   result is a connection like any other, which no longer needs the rendezvous.

A translated TCP connection gives way to one without NAT, if the same checks find such a path (`shortcuts.py`).

In a mesh without NAT or IPv6 firewalls nothing is sent, and the modules of steps 2 to 4 are not even imported.
Source: docs/protocol/nat.md.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

from mesh.base.context import Context
from mesh.base.counters import RefusalReason
from mesh.base.errors import ProtocolError
from mesh.base.interfaces import Gossiper
from mesh.base.names import PeerName
from mesh.base.rate_limit import TokenBucket
from mesh.base.timers import CoalescedCall
from mesh.base.underlay import is_public_ipv6
from mesh.nat import timing, wire
from mesh.nat.interfaces import Address, DatagramPort, TraversingRouter
from mesh.nat.own_addresses import OwnAddresses
from mesh.nat.rendezvous import send_on_connection
from mesh.nat.status import NatMapping, NatStatus
from mesh.nat.wire import MessageKind
from mesh.session.connection import Connection

if TYPE_CHECKING:
    from mesh.nat.hole_punching import HolePunching
    from mesh.nat.shortcuts import Shortcuts


class NatTraversal(Gossiper):
    """The router's NAT traversal. `entropy` returns secret random bytes."""

    def __init__(self, router: TraversingRouter, entropy: Callable[[int], bytes], context: Context) -> None:
        self._router = router
        self._entropy = entropy
        self._context = context
        self._own = OwnAddresses(router)
        self._port: DatagramPort | None = None
        self._token = b""
        self._punching: HolePunching | None = None
        self._shortcuts: Shortcuts | None = None
        self._review = CoalescedCall(context.scheduler, timing.REVIEW_DELAY.base, self._run_review)
        self._prompt_review = CoalescedCall(context.scheduler, timing.REVIEW_DELAY.base, self._run_review)
        # The connections on which we have asked for our address, and those on which the neighbour has asked for its.
        self._queried: set[Connection] = set()
        self._subscribers: set[Connection] = set()
        self._offers = TokenBucket(context.limits.offer_burst, context.limits.offer_rate)
        self._status_changes = 0
        self._stopped = False

    def attach_port(self, port: DatagramPort) -> None:
        """Share this UDP port. Without one, the router punches no holes."""
        token = self._entropy(wire.TOKEN_SIZE)
        # The group bit distinguishes the token from peer names, which are the MAC addresses of bridges.
        self._port, self._token = port, bytes((token[0] | 1,)) + token[1:]
        port.share_port(self._token, self._on_datagram, self._on_link_moved)

    def stop(self) -> None:
        """End all attempts and links, and cancel all timers."""
        self._stopped = True
        self._review.cancel()
        self._prompt_review.cancel()
        if self._punching is not None:
            self._punching.stop()
        if self._shortcuts is not None:
            self._shortcuts.stop()

    def request_review(self) -> None:
        """Review addresses and peers soon, because the topology or the connections have changed."""
        if not self._stopped:
            self._review.request(timing.REVIEW_DELAY.for_peers(len(self._router.topology)))

    def request_prompt_review(self) -> None:
        """Review the peers without the delay of a large mesh, unless this host has no NAT or firewall to pass."""
        status = self._own.status
        if not self._stopped and (status.behind_nat or any(map(is_public_ipv6, status.public_hosts))):
            self._prompt_review.request()

    def on_address_seen(self, connection: Connection, address: str) -> None:
        """Handle a peer's word of our address on an unlisted link, which its topology entry does not show."""
        if not connection.punched:
            self._own.record_seen_address(connection, address)
            if self._own.is_translated(connection):
                self.request_review()

    def retry_now(self) -> None:
        """End the backoff of all peers."""
        if self._punching is not None:
            self._punching.retry_now()

    def encrypt_links(self) -> None:
        """Replace the unencrypted punched links that we offered, if their peers have a password by now."""
        if self._punching is not None:
            self._punching.encrypt_links()

    # --- status ---

    def status(self) -> NatStatus:
        return self._own.status

    @property
    def revision(self) -> int:
        """A number that grows whenever `status` or `explain_missing_link` may change while the connections stay."""
        return self._status_changes + (0 if self._punching is None else self._punching.revision)

    def is_translated(self, neighbour: PeerName) -> bool:
        """Whether this neighbour sees us behind NAT."""
        connection = self._router.connections.get(neighbour)
        return connection is not None and self._own.is_translated(connection)

    def crosses_nat(self, neighbour: PeerName) -> bool:
        """Whether the link to this neighbour passes a NAT at either end. Only a translated neighbour sends a query."""
        connection = self._router.connections.get(neighbour)
        if connection is None:
            return False
        return connection.punched or connection in self._subscribers or self._own.is_translated(connection)

    def explain_missing_link(self, name: PeerName) -> str:
        """Return why there is no direct link to a peer; empty if there is one, or if no NAT is known to be involved."""
        config = self._router.config
        if name in self._router.connections:
            return ""
        if self._punching is not None and (reason := self._punching.explain_failure(name)):
            return reason
        if self._own.status.behind_nat and not config.nat_traversal:
            return "NAT traversal is off (--no-nat-traversal)"
        return "peer discovery is off (--no-discovery)" if self._own.status.behind_nat and not config.discovery else ""

    # --- own addresses ---

    def _run_review(self) -> None:
        own, punching = self._own, self._punching
        status, candidates = own.status, own.candidates
        own.refresh({} if punching is None else punching.list_mapped_addresses())
        self._status_changes += own.status != status
        self._query_neighbours()
        if punching is None and (own.status.behind_nat or self._router.connection_maker.list_firewalled_peers()):
            punching = self._load_punching()
        if punching is None:
            return
        if self._shortcuts is not None and self._router.config.nat_traversal and self._router.config.discovery:
            self._shortcuts.review_connections(lambda each: each in self._subscribers and own.is_translated(each))
        # An endpoint-dependent NAT has a new address for every neighbour, none of which helps another peer.
        varies = own.status.mapping is NatMapping.ENDPOINT_DEPENDENT and own.status.public_hosts == status.public_hosts
        if not varies and not set(own.candidates) <= set(candidates):
            punching.retry_now()
        punching.review_peers()

    def _query_neighbours(self) -> None:
        connections = set(self._router.connections.values())
        self._queried &= connections
        self._subscribers &= connections
        if not self._own.status.behind_nat:
            return
        for connection in list(self._router.connections.values()):
            if connection in self._queried or connection.punched or not self._own.is_translated(connection):
                continue
            if not connection.is_weave_net:
                self._queried.add(connection)
                send_on_connection(self._router, connection, connection.name, MessageKind.QUERY, b"")

    def _on_query(self, sender: PeerName) -> None:
        connection = self._router.connections.get(sender)
        if connection is None or connection in self._subscribers or self._port is None:
            return
        self._subscribers.add(connection)
        self._status_changes += 1
        self.request_review()
        if (address := self._port.find_link_address(sender)) is not None:
            self._on_link_moved(sender, address)

    def _on_link_moved(self, neighbour: PeerName, address: Address) -> None:
        connection = self._router.connections.get(neighbour)
        if connection is not None and connection in self._subscribers:
            send_on_connection(self._router, connection, neighbour, MessageKind.REPORT, wire.encode_address(address))

    def _on_report(self, sender: PeerName, address: Address) -> None:
        connection = self._router.connections.get(sender)
        if connection is None or connection not in self._queried:
            return
        if self._own.record_report(connection, address) and self._punching is not None:
            self._punching.on_mapping_changed()
        self.request_review()

    # --- hole punching ---

    def _load_punching(self) -> HolePunching | None:
        if self._punching is None and self._port is not None and not self._stopped:
            from mesh.nat.association import Endpoint
            from mesh.nat.destinations import UnverifiedDestinations
            from mesh.nat.hole_punching import HolePunching
            from mesh.nat.shortcuts import Shortcuts

            router, context = self._router, self._context
            endpoint = Endpoint(
                router.config.name,
                self._port,
                router.config.port,
                UnverifiedDestinations(router.config, router.underlay, context.limits),
                context.scheduler,
                self._entropy,
                router.failover.is_dormant,
            )
            self._punching = HolePunching(router, self._own, endpoint, self._token, self.request_review, context)
            self._shortcuts = Shortcuts(router, self._own, endpoint, self._token, context)
        return self._punching

    def _on_datagram(self, datagram: bytes, source: Address) -> None:
        if self._punching is not None:
            self._punching.on_datagram(datagram, source)
        if self._shortcuts is not None:
            self._shortcuts.on_datagram(datagram, source)

    # --- the channel ---

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        """Handle a message. A malformed one is only counted, since the neighbour may be just its relay."""
        kind, body = message[0] if message else 0, message[1:]
        if sender == self._router.config.name or not self._router.topology.knows(sender):
            return
        try:
            if kind == MessageKind.QUERY:
                self._on_query(sender)
            elif kind == MessageKind.REPORT:
                self._on_report(sender, wire.decode_address(body))
            elif kind == MessageKind.OFFER:
                self._on_offer(sender, wire.decode_description(body))
            elif kind == MessageKind.ANSWER and (answer := wire.decode_description(body)).shortcut:
                if self._shortcuts is not None:
                    self._shortcuts.on_answer(sender, answer)
            elif self._punching is not None:
                self._punching.on_message(sender, kind, body)
        except ProtocolError:
            self._router.refusals[RefusalReason.TRAVERSAL_REFUSED] += 1

    def _on_offer(self, sender: PeerName, offer: wire.Description) -> None:
        if not self._offers.take(self._context.scheduler.now()):
            self._router.refusals[RefusalReason.TRAVERSAL_REFUSED] += 1
        elif (punching := self._load_punching()) is not None:
            self._review.run_now()
            if not offer.shortcut:
                punching.on_offer(sender, offer)
            elif self._shortcuts is not None and self._router.config.nat_traversal:
                self._shortcuts.on_offer(sender, offer)
