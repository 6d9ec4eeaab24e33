"""Searches for a path without NAT to a neighbour whose TCP connection is translated at both ends, as in one VPC.

The dialer sends an offer with the flag `shortcut` on that connection. Both ends then check the other's host candidates.
If a check arrives untranslated, the dialer dials that address, and the new connection replaces the translated one.
A busy neighbour drops offers, so one that gets no answer is repeated with backoff.
Source: docs/protocol/nat.md, "Shortcuts".
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from mesh.base.context import Context
from mesh.base.names import PeerName, address_text
from mesh.base.timers import Timer
from mesh.nat import timing, wire
from mesh.nat.association import Association, Attempt, Endpoint
from mesh.nat.interfaces import Address, TraversingRouter
from mesh.nat.own_addresses import OwnAddresses
from mesh.nat.rendezvous import send_on_connection
from mesh.nat.wire import Description, MessageKind
from mesh.session.connection import Connection


@dataclass(slots=True)
class _Search:
    """An attempt, and the translated connection that it may replace."""

    attempt: Attempt
    connection: Connection


@dataclass(slots=True)
class _Offers:
    """The offers on one connection: how many were sent, and the timer for the next one."""

    count: int = 0
    retry: Timer | None = None


class Shortcuts:
    """The searches of a router (`mesh.nat.association.AssociationOwner`). Each connection gets one answered offer."""

    def __init__(
        self, router: TraversingRouter, own: OwnAddresses, endpoint: Endpoint, token: bytes, context: Context
    ) -> None:
        self._router, self._own, self._endpoint, self._token = router, own, endpoint, token
        self._scheduler, self._rng, _, self._limits, _ = context
        self._searches: dict[PeerName, _Search] = {}
        self._offers: dict[Connection, _Offers] = {}

    def stop(self) -> None:
        for name in list(self._searches):
            self._end_search(name)
        for connection in list(self._offers):
            self._forget_offers(connection)

    def review_connections(self, is_translated_twice: Callable[[Connection], bool]) -> None:
        """Begin a search on each connection that we have dialled through both ends' NATs."""
        connections = self._router.connections.values()
        for connection in self._offers.keys() - connections:
            self._forget_offers(connection)
        for connection in [each for each in connections if each.outbound and each not in self._offers]:
            if connection.established and is_translated_twice(connection):
                self._offers[connection] = _Offers()
                self._send_offer(connection)

    def _send_offer(self, connection: Connection) -> None:
        if not connection.active:
            return
        offers = self._offers[connection]
        offers.count += 1
        delay = timing.ATTEMPT_TIMEOUT_S + timing.RETRY.delay(offers.count, self._rng)
        offers.retry = self._scheduler.call_later(delay, partial(self._send_offer, connection))
        self._send_description(self._begin_search(connection, self._rng.getrandbits(64)), MessageKind.OFFER)

    def _cancel_retry(self, connection: Connection) -> None:
        if (offers := self._offers.get(connection)) is not None and offers.retry is not None:
            offers.retry.cancel()

    def _forget_offers(self, connection: Connection) -> None:
        self._cancel_retry(connection)
        del self._offers[connection]

    def on_offer(self, name: PeerName, offer: Description) -> None:
        """Answer the neighbour that has dialled us. Raises ProtocolError."""
        connection = self._router.connections.get(name)
        if connection is not None and not connection.outbound and len(self._searches) < self._limits.attempts:
            search = self._begin_search(connection, offer.attempt_id)
            self._send_description(search, MessageKind.ANSWER)
            self._check_candidates(search, offer)

    def on_answer(self, name: PeerName, answer: Description) -> None:
        """Raises ProtocolError."""
        search = self._searches.get(name)
        if search is not None and search.attempt.expects_answer(answer):
            self._cancel_retry(search.connection)
            self._check_candidates(search, answer)

    def on_datagram(self, datagram: bytes, source: Address) -> None:
        if (search := self._searches.get(wire.read_sender(datagram))) is not None:
            search.attempt.on_datagram(datagram, source)

    def _begin_search(self, connection: Connection, search_id: int) -> _Search:
        name = connection.name
        self._end_search(name)
        attempt = Attempt(search_id, self._endpoint, partial(self._end_search, name), is_offerer=connection.outbound)
        attempt.restart_timeout()
        self._searches[name] = _Search(attempt, connection)
        return self._searches[name]

    def _send_description(self, search: _Search, kind: MessageKind) -> None:
        candidates = tuple(each for each in self._own.list_offered() if each.is_host)
        ours = Description(search.attempt.id, self._token, search.attempt.keys.public, candidates, shortcut=True)
        send_on_connection(self._router, search.connection, search.connection.name, kind, wire.encode_description(ours))

    def _check_candidates(self, search: _Search, theirs: Description) -> None:
        search.attempt.associate(self, search.connection.name, self._own.remove_ours(theirs)).checks.start()

    def _end_search(self, name: PeerName) -> None:
        if (search := self._searches.pop(name, None)) is not None:
            search.attempt.end()

    # --- events of associations ---

    def on_verified(self, association: Association, address: Address, mapped: Address) -> None:
        connection = self._searches[association.peer].connection
        if connection.outbound and association.is_untranslated(address, mapped):
            self._end_search(association.peer)
            self._router.connection_maker.replace_connection(connection, address_text(address))

    def on_stream_requested(self, association: Association, address: Address) -> None:
        """Ignore it: a search opens no link."""

    def on_closed(self, association: Association) -> None:
        search = self._searches.get(association.peer)
        if search is not None and search.attempt.association is association:
            self._end_search(association.peer)

    def request_review(self) -> None:
        """Nothing to review: a search has no link."""
