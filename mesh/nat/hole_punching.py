"""Decides with which peers to punch holes, and when; exchanges offers and answers; owns the punched links.

    offerer                         answerer
    OFFER with its candidates  -->
                               <--  ANSWER with its own, after checks with a low TTL have opened its NAT
    checks, then START         -->  checks

No datagram thus reaches a NAT before the host behind it has sent one the other way. A NAT without an inbound filter
would take such a datagram for its own, and map the host to another port.

Holes are punched through NAT, and through the firewalls between public IPv6 addresses, which take its place. Any other
path is left to TCP, so that a link stays down if a firewall blocks it. A peer has at most one attempt and one link. A
silent link is closed only when an attempt has found a new path.

An offer is made once both ends have had time to dial, and again with backoff; without NAT, only after a dial to the
peer's public IPv6 address has failed. On a punched link, unanswered consent checks or a new own address cause one. A
host candidate that a check has verified is dialled by TCP until the peer's next offer or answer. `--no-nat-traversal`
stops offers and answers, and `--no-discovery` only offers. Punched links count for `--conn-limit` and the degree,
unless they are made on demand (`mesh.peering.demands`).
Source: docs/protocol/nat.md, "Offer and answer".
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from math import inf

from mesh.base.context import Context
from mesh.base.errors import MeshError, PeerTimeoutError
from mesh.base.names import PeerName, address_text, peer_label
from mesh.base.timers import CoalescedCall
from mesh.base.underlay import is_public_ipv6
from mesh.nat import timing, wire
from mesh.nat.association import Association, Attempt, Endpoint
from mesh.nat.interfaces import Address, TraversingRouter
from mesh.nat.own_addresses import OwnAddresses
from mesh.nat.rendezvous import choose_rendezvous, send_on_connection
from mesh.nat.status import PUNCHING_REASON, SAME_NAT_REASON
from mesh.nat.wire import Description, MessageKind, Refusal
from mesh.session.connection import Connection

# TCP goes first. The first offer follows this long after the time by which both ends have dialled.
_OFFER_DELAY_S = 0.75
# The end with the higher name waits longer still, so that offers seldom cross.
_SECOND_OFFER_DELAY_S = 1.5
# For this long after a link was last seen working, failed checks cause no backoff: the path has worked, and
# the attempts cost about as much as the link's consent checks did.
_LINK_MEMORY_S = 3600.0
# The pause of all attempts after a link has timed out because a gateway has lost its mapping, in a reboot or between
# two keep-alives. A NAT without an inbound filter may have moved the host to a port that nobody knows. Linux gives that
# port to new flows until 30 s after the last.
_PAUSE_AFTER_REBOOT_S = 36.0
# For this long after our own mapping has changed, one unanswered consent check starts a new attempt.
_MAPPING_CHANGE_MEMORY_S = 5.0
# The TTL that opens our NAT, by the number of failures. 2 passes one gateway; nested gateways need more.
_OPENING_TTLS = (2, 2, 2, 3, 2, 4)
# A link is silent after this many unanswered consent checks; after fewer if our own address has changed meanwhile.
_SILENT_CHECKS, _SILENT_CHECKS_AFTER_CHANGE = 6, 1
_REFUSAL_TEXTS: dict[int, str] = {
    Refusal.DISABLED: "NAT traversal is off at the peer",
    Refusal.CONNECTED: "the peer still holds an earlier TCP connection",
    Refusal.LIMIT_REACHED: "the peer has reached its connection limit",
    Refusal.BUSY: "the peer has postponed hole punching",
    Refusal.NO_PASSWORD: "the peer has no password",
}


@dataclass(slots=True)
class _PeerState:
    """The attempts at one incarnation of a peer."""

    uid: int
    first_offer_at: float
    retry_at: float = 0.0
    # Attempts since the last stable link.
    attempts: int = 0
    paused_until: float = 0.0
    # When a link was last seen working, and the TTL of the last attempt, which is kept while that is recent.
    worked_at: float = -inf
    opening_ttl: int = _OPENING_TTLS[0]
    reason: str = ""  # why the last attempt or link has ended
    # Whether we were behind NAT when the last attempt began.
    was_behind_nat: bool = False
    wants_encryption: bool = False
    # Whether an offer, an answer or a refusal has come from the peer.
    has_extension: bool = False

    def reset_backoff(self) -> None:
        self.retry_at, self.attempts = 0.0, 0


class HolePunching:
    """All attempts and punched links of a router (`mesh.nat.association.AssociationOwner`)."""

    def __init__(
        self,
        router: TraversingRouter,
        own: OwnAddresses,
        endpoint: Endpoint,
        token: bytes,
        request_review: Callable[[], None],
        context: Context,
    ) -> None:
        self._router, self._config, self._topology = router, router.config, router.topology
        self._scheduler, self._rng, self._mesh_timing, self._limits, self._log = context
        self._own, self._demands = own, router.connection_maker.demands
        self._token = token
        self.request_review = request_review
        self._endpoint = endpoint
        self._peers: dict[PeerName, _PeerState] = {}
        self._attempts: dict[PeerName, Attempt] = {}
        self._links: dict[PeerName, Association] = {}
        self._next_review = CoalescedCall(context.scheduler, 0.0, request_review)
        self._next_demand = CoalescedCall(context.scheduler, 0.0, self.review_peers)
        self._mapping_changed_at = -inf
        self.revision = 0

    def stop(self) -> None:
        self._next_review.cancel()
        self._next_demand.cancel()
        for name in list(self._attempts):
            self._end_attempt(name, "")
        for link in list(self._links.values()):
            link.close(MeshError("router is stopping"))

    def retry_now(self) -> None:
        for state in self._peers.values():
            state.reset_backoff()
        self.request_review()

    def on_mapping_changed(self) -> None:
        """Handle a neighbour's report of a new address of our UDP port. The NAT has probably lost all its mappings."""
        self._mapping_changed_at = self._scheduler.now()
        for state in self._peers.values():
            state.paused_until = 0.0
        for link in self._links.values():
            link.checks.mapped = None
        self.retry_now()

    def encrypt_links(self) -> None:
        for name, link in self._links.items():
            if link.connection is not None and link.connection.outbound and link.connection.session_key is None:
                state = self._state_of(name)
                state.wants_encryption, state.retry_at = True, 0.0
                self.request_review()

    def list_mapped_addresses(self) -> dict[Connection, Address]:
        """Return our address on each punched connection, as its peer sees it."""
        links = self._links.values()
        return {link.connection: link.checks.mapped for link in links if link.connection and link.checks.mapped}

    def explain_failure(self, name: PeerName) -> str:
        """Return why a peer has no punched link; empty if none is needed, since no attempt would update the reason."""
        state, degree = self._peers.get(name), None if self._demands.find(name) else self._router.density.degree
        has_left_nat = state is not None and state.was_behind_nat and not self._own.status.behind_nat
        if has_left_nat or (degree is not None and len(self._router.neighbours) >= degree):
            return ""
        reason = "" if state is None else state.reason
        return reason or (PUNCHING_REASON if name in self._attempts or name in self._links else "")

    # --- choosing peers ---

    def review_peers(self) -> None:
        """Forget outdated state, send the offers that are due, and set the timer for the next."""
        self._forget_outdated_peers()
        self._next_review.cancel()
        self._next_demand.cancel()
        if not (self._config.nat_traversal and self._config.discovery):
            return
        peers: Iterable[PeerName] = self._router.routes.unicast_all
        if not self._own.status.behind_nat:
            firewalled = self._router.connection_maker.list_firewalled_peers()
            peers = [name for name in peers if name in firewalled or name in self._links]
        now, next_at, next_demand_at, due = self._scheduler.now(), inf, inf, []
        paused_until = self._find_end_of_pause()
        for name in filter(self._needs_link, peers):
            state = self._state_of(name)
            first_at = state.first_offer_at
            if (demand := self._demands.find(name)) is not None:
                first_at = min(first_at, demand.since + self._delay_offer(name))
            at = state.retry_at if name in self._links else max(state.retry_at, first_at, paused_until)
            if at <= now:
                due.append(name)
            elif demand is not None:
                next_demand_at = min(next_demand_at, at)
            else:
                next_at = min(next_at, at)
        self._rng.shuffle(due)
        for name in due:
            if sum(attempt.is_offerer for attempt in self._attempts.values()) >= self._limits.pending_offers:
                break
            if self._demands.find(name) or self._has_room(name, len(self._attempts), self._router.density.degree):
                self._send_offer(name)
        if next_at < inf:
            self._next_review.request(next_at - now)
        if next_demand_at < inf:
            self._next_demand.request(next_demand_at - now)

    def _forget_outdated_peers(self) -> None:
        for name, state in list(self._peers.items()):
            entry, connection = self._topology.get(name), self._router.connections.get(name)
            if entry is None or (connection is not None and not connection.punched):
                self._end_attempt(name, "")
                del self._peers[name]
            elif entry.uid != state.uid:
                # No kernel resets the link of a router that has crashed.
                if connection is not None and connection.features and connection.features.uid != entry.uid:
                    connection.close(MeshError(f"{connection.label} was restarted"))
                del self._peers[name]
                self._state_of(name)
            elif name in self._links and not self._should_replace_link(name):
                # The first unanswered consent check causes a review, so even a short-lived link is remembered.
                if connection is not None and connection.established:
                    state.worked_at = self._scheduler.now()
                if self._is_stable(self._links[name]):
                    state.reset_backoff()

    def _had_link(self, state: _PeerState) -> bool:
        return self._scheduler.now() - state.worked_at < _LINK_MEMORY_S

    def _find_end_of_pause(self) -> float:
        """Return when new links may be attempted again. The pause for a peer ends with its state, if it has died."""
        return max((state.paused_until for state in self._peers.values()), default=0.0)

    def _is_stable(self, link: Association) -> bool:
        connection = link.connection
        if connection is None or not connection.established:
            return False
        return self._scheduler.now() - connection.opened_at >= timing.STABLE_LINK_S

    def _is_silent(self, name: PeerName) -> bool:
        changed = self._scheduler.now() - self._mapping_changed_at < _MAPPING_CHANGE_MEMORY_S
        return self._links[name].checks.unanswered >= (_SILENT_CHECKS_AFTER_CHANGE if changed else _SILENT_CHECKS)

    def _needs_link(self, name: PeerName) -> bool:
        if name == self._config.name or name in self._attempts:
            return False
        if name in self._links:
            return self._should_replace_link(name)
        return name not in self._router.connections and self._topology.has_entry(name)

    def _should_replace_link(self, name: PeerName) -> bool:
        return self._is_silent(name) or self._state_of(name).wants_encryption

    def _has_room(self, name: PeerName, reserved: int, degree: int | None) -> bool:
        """Whether `--conn-limit` and this degree allow a link to the peer, beside `reserved` further ones."""
        limit = min(self._config.conn_limit or inf, inf if degree is None else degree)
        return name in self._router.connections or len(self._router.neighbours) + reserved < limit

    def _delay_offer(self, name: PeerName) -> float:
        """The seconds between the time by which both ends have dialled, and our first offer."""
        return _OFFER_DELAY_S + (self._config.name > name) * _SECOND_OFFER_DELAY_S

    def _state_of(self, name: PeerName) -> _PeerState:
        if name not in self._peers:
            wait = self._mesh_timing.inbound_wait.for_peers(len(self._topology)) + self._delay_offer(name)
            wait += 2 * self._router.congestion_delay()
            entry = self._topology.get(name)
            self._peers[name] = _PeerState(0 if entry is None else entry.uid, self._scheduler.now() + wait)
        return self._peers[name]

    # --- offer and answer ---

    def _send_offer(self, name: PeerName) -> None:
        attempt = self._create_attempt(name, self._rng.getrandbits(64), is_offerer=True)
        self._begin_attempt(name, attempt)
        self._send_description(name, MessageKind.OFFER, attempt, self._state_of(name).wants_encryption)

    def on_offer(self, name: PeerName, offer: Description) -> None:
        """Answer or refuse an offer. Raises ProtocolError."""
        running = self._attempts.get(name)
        if running is not None and running.is_offerer and self._config.name < name:
            # The offers have crossed, and the peer answers ours.
            return
        self._state_of(name).has_extension = True
        self._drop_stale_connection(name)
        if (refusal := self._check_offer(name, offer)) is not None:
            self._send_message(name, MessageKind.REFUSAL, wire.encode_notice(offer.attempt_id, refusal))
            return
        attempt = self._create_attempt(name, offer.attempt_id, is_offerer=False)
        # An invalid offer must not end the running attempt.
        association = self._associate(name, attempt, offer)
        self._begin_attempt(name, attempt)
        if self._own.status.behind_nat:
            association.checks.open_mappings(self._state_of(name).opening_ttl)
        self._send_description(name, MessageKind.ANSWER, attempt, encrypted_only=False)

    def _drop_stale_connection(self, name: PeerName) -> None:
        """Drop the TCP connection of a peer that offers, unless it is newer than the offer.

        The peer may have roamed.
        """
        connection = self._router.connections.get(name)
        if connection is None or connection.punched:
            return
        if self._router.failover.is_stalled(connection):
            connection.close(MeshError("the peer has lost this connection"))
        else:
            self._router.failover.check_link(name)

    def _check_offer(self, name: PeerName, offer: Description) -> Refusal | None:
        connection, degree = self._router.connections.get(name), self._config.mesh_degree
        if not self._config.nat_traversal:
            return Refusal.DISABLED
        if connection is not None and not connection.punched:
            return Refusal.CONNECTED
        if offer.encrypted_only and not any(self._router.passwords):
            return Refusal.NO_PASSWORD
        if not (
            self._router.density.is_sparse or self._has_room(name, 0, degree and degree * self._limits.degree_slack)
        ):
            return Refusal.LIMIT_REACHED
        paused = connection is None and self._scheduler.now() < self._find_end_of_pause()
        full = name not in self._attempts and len(self._attempts) >= self._limits.attempts
        return Refusal.BUSY if paused or full else None

    def on_message(self, name: PeerName, kind: int, body: bytes) -> None:
        """Handle an answer, a refusal or a start message; ignore unknown kinds. Raises ProtocolError."""
        attempt = self._attempts.get(name)
        if attempt is not None:
            self._state_of(name).has_extension = True
        if kind == MessageKind.ANSWER:
            answer = wire.decode_description(body)
            if attempt is not None and attempt.expects_answer(answer):
                self._on_answer(name, attempt, answer)
        elif kind in (MessageKind.REFUSAL, MessageKind.START):
            attempt_id, code = wire.decode_notice(body)
            if attempt is None or attempt.id != attempt_id:
                return
            if kind == MessageKind.REFUSAL:
                self._state_of(name).wants_encryption = False
                self._end_attempt(name, _REFUSAL_TEXTS.get(code, "the peer refuses NAT traversal"))
            elif attempt.association is not None:
                attempt.association.checks.start()

    def _on_answer(self, name: PeerName, attempt: Attempt, answer: Description) -> None:
        association = self._associate(name, attempt, answer)
        attempt.restart_timeout()
        association.checks.start()
        self._send_message(name, MessageKind.START, wire.encode_notice(attempt.id))

    def _associate(self, name: PeerName, attempt: Attempt, theirs: Description) -> Association:
        # The new checks verify the peer's address in our LAN again, if it is still there.
        self._router.connection_maker.forget_earlier_addresses(name)
        return attempt.associate(self, name, self._own.remove_ours(theirs))

    def _send_description(self, name: PeerName, kind: MessageKind, attempt: Attempt, encrypted_only: bool) -> None:
        ours = Description(attempt.id, self._token, attempt.keys.public, self._own.list_offered(), encrypted_only)
        self._send_message(name, kind, wire.encode_description(ours))

    def _send_message(self, name: PeerName, kind: MessageKind, body: bytes) -> None:
        if (connection := choose_rendezvous(self._router, name, self._rng)) is not None:
            send_on_connection(self._router, connection, name, kind, body)

    # --- attempts ---

    def _create_attempt(self, name: PeerName, attempt_id: int, *, is_offerer: bool) -> Attempt:
        return Attempt(attempt_id, self._endpoint, partial(self._on_attempt_timeout, name), is_offerer=is_offerer)

    def _begin_attempt(self, name: PeerName, attempt: Attempt) -> None:
        self._end_attempt(name, "")
        self._attempts[name] = attempt
        attempt.restart_timeout()
        state = self._state_of(name)
        if not self._had_link(state):
            state.opening_ttl = _OPENING_TTLS[state.attempts % len(_OPENING_TTLS)]
        state.attempts += 1
        state.was_behind_nat = bool(self._own.status.behind_nat)
        self.revision += 1

    def _on_attempt_timeout(self, name: PeerName) -> None:
        association, state = self._attempts[name].association, self._state_of(name)
        if association is None:
            hint = "" if state.has_extension else "; it may run Weave Net"
            self._end_attempt(name, f"the peer does not answer offers of NAT traversal{hint}")
            return
        if self._had_link(state):
            state.reset_backoff()
        targets = association.checks.targets
        public = [address for address in targets if address not in association.host_candidates] or targets
        addresses = ", ".join(map(address_text, public[:2])) or "any address"
        same_nat = bool(public) and all(host in self._own.status.public_hosts for host, _ in public)
        hint = f"; {SAME_NAT_REASON}" if same_nat else ""
        self._end_attempt(name, f"hole punching failed: no answer from {addresses}{hint}")

    def _end_attempt(self, name: PeerName, reason: str) -> None:
        """End the peer's attempt, if it has one. Without a new `reason` the previous one stays."""
        if (attempt := self._attempts.pop(name, None)) is not None:
            attempt.end(self._links.get(name))
            self._schedule_retry(name, reason)

    def _schedule_retry(self, name: PeerName, reason: str) -> None:
        state = self._state_of(name)
        state.retry_at = self._scheduler.now() + timing.RETRY.delay(max(1, state.attempts), self._rng)
        if reason:
            state.reason = reason
            self._log.debug("no direct link to %s: %s", peer_label(name, self._topology.nickname(name)), reason)
        self.revision += 1
        self.request_review()

    # --- events of associations ---

    def on_datagram(self, datagram: bytes, source: Address) -> None:
        """Pass a datagram with our token to the sender's link or attempt."""
        name = wire.read_sender(datagram)
        if name in self._links and self._links[name].on_datagram(datagram, source):
            return
        if (attempt := self._attempts.get(name)) is not None:
            attempt.on_datagram(datagram, source)

    def on_verified(self, association: Association, address: Address, mapped: Address) -> None:
        name, attempt = association.peer, self._find_attempt(association)
        at_host = address in association.host_candidates
        selects = attempt is not None and attempt.is_offerer
        if at_host and self._config.discovery:
            self._router.connection_maker.add_verified_address(name, address_text(address), await_inbound=not selects)
        if association.checks.selected is None:
            association.checks.mapped = mapped
        if not selects:
            return
        if association.is_untranslated(address, mapped) and not is_public_ipv6(address[0]):
            self._end_attempt(name, f"no NAT is in between, but TCP does not connect to {address_text(address)}")
        elif name in self._links and not self._should_replace_link(name):
            self._end_attempt(name, "")
        else:
            self._open_link(association, address, attempt=max(1, self._state_of(name).attempts))

    def on_stream_requested(self, association: Association, address: Address) -> None:
        attempt = self._find_attempt(association)
        if attempt is not None and not attempt.is_offerer:
            self._open_link(association, address, attempt=0)

    def _find_attempt(self, association: Association) -> Attempt | None:
        attempt = self._attempts.get(association.peer)
        return attempt if attempt is not None and attempt.association is association else None

    def _open_link(self, association: Association, address: Address, *, attempt: int) -> None:
        name, source = association.peer, self._endpoint.port.find_source(address)
        existing = self._router.connections.get(name)
        if source is None or (existing is not None and not existing.punched):
            self._end_attempt(name, "")
            return
        if name in self._links:
            self._links[name].close(MeshError("replaced by a new hole-punched link"))
        self._links[name] = association
        self._end_attempt(name, "")
        state = self._state_of(name)
        state.reason, state.wants_encryption = "", False
        association.checks.select(address)
        association.connection = self._router.add_stream(
            association, local=(source, self._config.port), remote=address, attempt=attempt, punched=True
        )

    def on_closed(self, association: Association) -> None:
        name, connection = association.peer, association.connection
        if self._find_attempt(association) is not None:
            self._end_attempt(name, "")
        elif self._links.get(name) is association:
            del self._links[name]
            state = self._state_of(name)
            state.wants_encryption = False
            error = None if connection is None else connection.error
            if self._is_stable(association):
                state.reset_backoff()
                now = self._scheduler.now()
                silent_since = now - timing.CONSENT_TIMEOUT_S - 2 * timing.CONSENT_INTERVAL_S
                has_expired = self._router.failover.sleep_limits.has_failed_since(name, silent_since)
                is_forgotten = has_expired or self._own.has_lost_connections(silent_since)
                if isinstance(error, PeerTimeoutError) and is_forgotten:
                    state.paused_until = now + _PAUSE_AFTER_REBOOT_S
            self._schedule_retry(name, f"the hole-punched link has ended: {error or 'reset by the peer'}")
