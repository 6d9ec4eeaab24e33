"""The invitations that a router keeps, and who has used them. Sans-IO.

An invitation has a seat for each host that it admits. A seat holds that host's encrypted grant, which the router cannot
read, and belongs to the first public key that asks for it. Times are Unix seconds.
Source: docs/protocol/host-keys.md, "Invitations".
"""

import hmac
import json
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from mesh.base.names import PeerName
from weave_py.hosts.invitations.wire import JoinRequest, Status, build_request, derive_id, encode_response

# A clock that is further behind an invitation's start cannot show whether it has expired.
_CLOCK_TOLERANCE_S = 3600


@dataclass(slots=True, repr=False)
class Seat:
    """One host's place in an invitation. Bytes are in hex."""

    label: str
    peer: int  # the certified peer name, if no host has had it yet; otherwise 0
    grant: str
    holder: str = ""


@dataclass(slots=True, repr=False)
class Invitation:
    """An invitation, as the inviter's router keeps it."""

    name: str  # the operand of `weave invite`
    proof_key: str  # in hex
    issued_at: float
    expires_at: float
    seats: list[Seat] = field(default_factory=list)

    @property
    def id(self) -> bytes:
        return derive_id(bytes.fromhex(self.proof_key))


class Withdrawal(NamedTuple):
    """The labels of the withdrawn seats, of the remaining ones, and of the hosts whose keys were never handed out."""

    used: list[str]
    free: list[str]
    remaining: list[str]
    unissued: list[str]


class InvitationBook:
    """This router's invitations.

    `stored` is a result of `encode`, or empty. `is_present` returns whether a peer is connected or owns addresses.
    """

    def __init__(self, stored: str, is_present: Callable[[PeerName], bool]) -> None:
        document = json.loads(stored or '{"invitations": [], "unissued": []}')
        self.invitations = {each.id: each for each in map(_decode_invitation, document["invitations"])}
        # The authority has certified these labels, but no host has their keys. This outlasts their invitations.
        self.unissued: set[str] = set(document["unissued"])
        self._is_present = is_present
        # This counts the changes.
        self.version = 0

    def encode(self) -> str:
        invitations = [
            [one.name, one.proof_key, one.issued_at, one.expires_at]
            + [[seat.label, seat.peer, seat.grant, seat.holder] for seat in one.seats]
            for one in self.invitations.values()
        ]
        return json.dumps({"invitations": invitations, "unissued": sorted(self.unissued)})

    def list_withdrawn(self) -> set[str]:
        """Return the labels whose invitations have ended before a host got their keys."""
        return self.unissued - {seat.label for one in self.invitations.values() for seat in one.seats}

    def add_seat(self, invitation: Invitation, seat: Seat, *, is_new_key: bool) -> None:
        """Add a seat, and its invitation unless that is here."""
        self.invitations.setdefault(invitation.id, invitation).seats.append(seat)
        if is_new_key:
            self.unissued.add(seat.label)
        self.version += 1

    def expire(self, ident: bytes) -> None:
        self.version += self.invitations.pop(ident, None) is not None

    def withdraw(self, name: str) -> Withdrawal:
        """Remove the invitation of this name, and a seat with this label from any other."""
        withdrawn: list[Seat] = []
        for ident, invitation in list(self.invitations.items()):
            withdrawn += (seat for seat in invitation.seats if name in (invitation.name, seat.label))
            invitation.seats = [seat for seat in invitation.seats if name not in (invitation.name, seat.label)]
            if not invitation.seats:
                del self.invitations[ident]
        self.version += len(withdrawn)
        return Withdrawal(
            used=[seat.label for seat in withdrawn if seat.holder],
            free=[seat.label for seat in withdrawn if not seat.holder],
            remaining=[seat.label for invitation in self.invitations.values() for seat in invitation.seats],
            unissued=sorted(self.unissued),
        )

    def discard_all(self) -> None:
        """End all invitations, and count their keys as handed out. A backup does not show which were used since."""
        self.version += len(self.invitations) + len(self.unissued)
        self.invitations.clear()
        self.unissued.clear()

    def claim_seat(self, request: JoinRequest, now: float) -> tuple[Seat | None, bytes]:
        """Return the request's seat and the response. With a seat, the book must be stored before that is sent."""
        invitation = self.invitations.get(request.invitation)
        if invitation is None or not invitation.issued_at - _CLOCK_TOLERANCE_S <= now < invitation.expires_at:
            return None, encode_response(Status.UNKNOWN)
        expected = build_request(request.inviter, bytes.fromhex(invitation.proof_key), request.public_key)
        if not hmac.compare_digest(request.proof, expected.proof):
            return None, encode_response(Status.UNKNOWN)
        holder = request.public_key.hex()
        # A disk's snapshot does not show that a seat was used, but the presence of its host does.
        free = (seat for seat in invitation.seats if not seat.holder and not self._is_present(PeerName(seat.peer)))
        seat = next((seat for seat in invitation.seats if seat.holder == holder), None) or next(free, None)
        if seat is None:
            return None, encode_response(Status.USED)
        if (box := _seal(bytes.fromhex(seat.grant), request.public_key)) is None:
            return None, encode_response(Status.UNKNOWN)
        if not seat.holder:
            seat.holder = holder
            self.unissued.discard(seat.label)
            self.version += 1
        return seat, encode_response(Status.GRANTED, box)


def _decode_invitation(row: list[Any]) -> Invitation:
    name, proof_key, issued_at, expires_at, *seats = row
    return Invitation(name, proof_key, issued_at, expires_at, [Seat(*seat) for seat in seats])


def _seal(grant: bytes, public_key: bytes) -> bytes | None:
    """Return libsodium's sealed box; None for a key of low order."""
    # Imported late: a router without a password does not need libsodium.
    from nacl.exceptions import CryptoError
    from nacl.public import PublicKey, SealedBox

    try:
        return bytes(SealedBox(PublicKey(public_key)).encrypt(grant))
    except CryptoError:
        return None
