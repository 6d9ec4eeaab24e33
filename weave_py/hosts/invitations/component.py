"""Stores the invitations, ends them in time, and serves `weave invite` and `weave revoke`.

A grant leaves only after its holder is stored, so no restart frees a used seat. A withdrawal applies before it is
stored. An invitation ends by the clock or by a timer, whichever is first, so setting the clock back prolongs none.
"""

import asyncio
import contextlib
import json
import time
from collections.abc import Iterator

from mesh.base.names import PeerName
from weave_py.hosts.invitations.book import Invitation, InvitationBook, Seat
from weave_py.hosts.invitations.relay import CHANNEL, InvitationRelay, Respond
from weave_py.hosts.invitations.wire import JoinRequest, Status, encode_response
from weave_py.router.daemon.core import CREATE_COMPONENTS, Core
from weave_py.shared.http.messages import JSON, HttpError, HttpRoutes, Request, Response
from weave_py.shared.runtime.component import Component, OpenChannel
from weave_py.shared.runtime.reconciler import Reconciler
from weave_py.shared.runtime.timing import TIMING
from weave_py.shared.store.store import StoreError

_STORE_KEY = "invitations"


@CREATE_COMPONENTS.register
def create_components(core: Core) -> Iterator[Component]:
    yield Invitations(core)


class Invitations(Component):
    name = "invitations"

    def __init__(self, core: Core) -> None:
        self._core, self._store, self._log = core, core.store, core.log
        self.book = InvitationBook(core.store.flag(_STORE_KEY) or "", self._is_present)
        self._stored_version = self.book.version
        self._writer = Reconciler(self.name, self._store_book, core.log, retry=TIMING.store_retry)
        self._writing = asyncio.Lock()
        # The responses that wait for the next write, by the seat's label.
        self._held: dict[str, tuple[Respond, bytes]] = {}
        self._relay = InvitationRelay(core.router.ourself, self._answer_request)
        core.router.accept_invitee = self._relay.accept_invitee

    def open_channels(self, open_channel: OpenChannel) -> None:
        self._relay.gossip_channel = open_channel(CHANNEL, self._relay)

    async def start(self) -> None:
        for invitation in self.book.invitations.values():
            self._schedule_expiry(invitation)

    async def run(self) -> None:
        await self._writer.run()

    async def stop(self) -> None:
        with contextlib.suppress(StoreError):
            await self._store_book()

    def discard_all(self) -> None:
        """End the invitations of a state that was restored from a backup."""
        self.book.discard_all()
        self._writer.wake()

    def _is_present(self, peer: PeerName) -> bool:
        ipam = self._core.ipam
        return self._core.router.knows(peer) or (ipam is not None and ipam.ready and peer in ipam.ring.owners())

    def _schedule_expiry(self, invitation: Invitation) -> None:
        def expire(ident: bytes) -> None:
            self.book.expire(ident)
            self._writer.wake()

        remaining = invitation.expires_at - max(time.time(), invitation.issued_at)
        asyncio.get_running_loop().call_later(max(0, remaining), expire, invitation.id)

    def _answer_request(self, request: JoinRequest, respond: Respond) -> None:
        version = self.book.version
        seat, response = self.book.claim_seat(request, time.time())
        if seat is not None and self.book.version != version:
            self._log.info("A host has used the invitation for %s", seat.label)
        if seat is None or self.book.version == self._stored_version:
            respond(response)
        else:
            self._held[seat.label] = respond, response
            self._writer.wake()

    async def _store_book(self) -> None:
        """Write the book if it has changed, and send the responses that have waited for that. Raises StoreError."""
        async with self._writing:
            held, self._held, version = self._held.values(), {}, self.book.version
            try:
                if version != self._stored_version:
                    await asyncio.to_thread(self._store.set_flag, _STORE_KEY, self.book.encode())
                    self._stored_version = version
            finally:
                for respond, response in held:
                    respond(response if self._stored_version == version else encode_response(Status.NOT_STORED))

    def add_routes(self, routes: HttpRoutes) -> None:
        routes.add("POST", "/invitations/{name}", self._add_seats, root_only=True)
        routes.add("DELETE", "/invitations/{name}", self._withdraw, root_only=True)

    async def _add_seats(self, request: Request) -> Response:
        """Add seats to an invitation. The first request for a key creates it."""
        form, now = request.form(), time.time()
        try:
            key, lifetime = bytes.fromhex(form["key"][0]), int(form["seconds"][0])
            invitation = Invitation(request.path_variables["name"], key.hex(), now, now + lifetime)
            is_first, seats = invitation.id not in self.book.invitations, list(map(_parse_seat, form["seat"]))
        except KeyError, ValueError, OverflowError:
            raise HttpError(400, "the form describes no invitation: use 'weave invite'") from None
        for seat, is_new_key in seats:
            self.book.add_seat(invitation, seat, is_new_key=is_new_key)
        if is_first:
            self._schedule_expiry(invitation)
        try:
            await self._store_book()
        except StoreError as error:
            raise HttpError(500, f"unable to store the invitation: {error}") from error
        return Response(status=204)

    async def _withdraw(self, request: Request) -> Response:
        withdrawal = self.book.withdraw(request.path_variables["name"])
        try:
            await self._store_book()
        except StoreError:
            # The writer reports the error, and tries again.
            self._writer.wake()
        return Response(json.dumps(withdrawal._asdict()), kind=JSON)


def _parse_seat(text: str) -> tuple[Seat, bool]:
    """Return the seat, and whether its key is new. Raises ValueError."""
    label, peer, is_new_key, grant = text.split(" ")
    return Seat(label, int(peer), bytes.fromhex(grant).hex()), is_new_key == "1"
