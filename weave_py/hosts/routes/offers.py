"""The gateways' offers, and their gossip channel `routes`. Sans-IO.

The channel is silent in a mesh without offers. Source: docs/protocol/extensions.md, "Routes".
"""

import json
import struct
from collections.abc import Callable, Container, Mapping
from ipaddress import ip_address
from typing import NamedTuple

from mesh.base.errors import ProtocolError
from mesh.base.names import PeerName, format_peer_name, parse_peer_name
from mesh.gossip.replication import VERSION, RepairRequest, Replica, Update, Updates, Version, VersionDigest
from weave_py.hosts.routes.targets import MAX_TARGETS_PER_HOST, is_domain, is_target

CHANNEL = "routes"
_DIGEST, _REQUEST, _UPDATES = b"\1", b"\2", b"\3"
_DIGEST_BODY, _LENGTH = struct.Struct(">QQ"), struct.Struct(">I")
_MAX_OFFER_BYTES = 1 << 15
_Message = VersionDigest | RepairRequest | Updates["Offer"]


class Offer(NamedTuple):
    """All that one gateway offers. The default offers nothing."""

    # Its addresses in the mesh, at most one of each IP version.
    addresses: tuple[str, ...] = ()
    # By target: for a domain its name server, and for the others why they cannot be reached, or "".
    targets: Mapping[str, str] = {}
    # With an exit or a domain, the address of its own name server; and whether an exit has a route for IPv6.
    name_server: str = ""
    routes_ipv6: bool = False

    def find_address(self, version: int) -> str:
        for address in self.addresses:
            if (":" in address) == (version == 6):
                return address
        return ""


def _parse_offer(value: object) -> Offer:
    """Check a decoded offer. Later releases may add fields, and kinds of targets. Raises ValueError."""
    match value:
        case [list(addresses), dict(targets), str(server), bool(routes_ipv6), *_] if (
            len(addresses) <= 2 and len(targets) <= MAX_TARGETS_PER_HOST
        ):
            known = {target: text for target, text in targets.items() if isinstance(text, str) and is_target(target)}
            known |= {target: _parse_address(text) for target, text in known.items() if is_domain(target)}
            return Offer(tuple(map(_parse_address, addresses)), known, server and _parse_address(server), routes_ipv6)
    raise ValueError("malformed offer")


def _parse_address(value: object) -> str:
    if not isinstance(value, str) or "%" in value:
        raise ValueError("malformed address")
    return str(ip_address(value))


class OfferCodec:
    """The wire format (`mesh.gossip.replication.Codec`). Every update has the whole offer."""

    def encode(self, message: _Message) -> bytes:
        if isinstance(message, VersionDigest):
            return _DIGEST + _DIGEST_BODY.pack(*message)
        if isinstance(message, RepairRequest):
            return _REQUEST + b"".join(version.pack() for version in message.versions or ())
        bodies = ((update.version, json.dumps(update.content).encode()) for update in message.updates)
        return _UPDATES + b"".join(version.pack() + _LENGTH.pack(len(body)) + body for version, body in bodies)

    def decode(self, sender: PeerName, message: bytes) -> _Message | None:
        kind, body = message[:1], message[1:]
        try:
            if kind == _DIGEST:
                return VersionDigest(*_DIGEST_BODY.unpack_from(body))
            if kind == _REQUEST:
                return RepairRequest([Version(*fields) for fields in VERSION.iter_unpack(body)])
            return Updates(_decode_updates(body)) if kind == _UPDATES else None
        except (struct.error, ValueError, RecursionError) as error:
            raise ProtocolError(f"malformed message: {error}") from error


def _decode_updates(body: bytes) -> list[Update[Offer]]:
    updates, at = [], 0
    while at < len(body):
        version = Version(*VERSION.unpack_from(body, at))
        (size,) = _LENGTH.unpack_from(body, at + VERSION.size)
        at += VERSION.size + _LENGTH.size + size
        if size > _MAX_OFFER_BYTES or at > len(body):
            raise ValueError(f"an offer of {size} bytes")
        updates.append(Update(version, 0, _parse_offer(json.loads(body[at - size : at]))))
    return updates


class OfferTable:
    """The last offer of each gateway (`mesh.gossip.replication.ReplicaStore`).

    It outlasts the gateway's router, so that a restart changes no route, and that the traffic for a dead gateway's
    network does not take the default route.
    """

    def __init__(self, ourself: PeerName, stored: str) -> None:
        self._ourself = ourself
        self.offers = {parse_peer_name(peer): _parse_offer(offer) for peer, offer in json.loads(stored).items()}
        # The gateways whose present router has not sent its offer.
        self.unconfirmed = set(self.offers)
        self.on_changed: Callable[[], None] = lambda: None

    def encode(self) -> str:
        return json.dumps({format_peer_name(peer): offer for peer, offer in self.offers.items()})

    def set_offer(self, origin: PeerName, offer: Offer) -> None:
        self.unconfirmed.discard(origin)
        if offer != self.offers.get(origin, Offer()):
            # Copies let a reader notice a change by comparing identities.
            self.offers = {peer: each for peer, each in (self.offers | {origin: offer}).items() if each.targets}
            self.on_changed()

    def withdraw(self, origins: Container[PeerName]) -> None:
        for origin in [origin for origin in self.offers if origin in origins]:
            self.set_offer(origin, Offer())

    def apply(self, update: Update[Offer]) -> None:
        self.set_offer(update.version.origin, update.content)

    def full_state(self, origin: PeerName) -> Offer:
        return self.offers.get(origin, Offer())

    def empty_update(self) -> Offer:
        return self.full_state(self._ourself)

    def drop(self, origin: PeerName) -> None:
        if origin in self.offers:
            self.unconfirmed.add(origin)
            self.on_changed()


class OfferReplica(Replica[Offer]):
    """A replica that sends no digest while it holds nothing. A neighbour that holds something sends its own."""

    def gossip(self) -> bytes | None:
        return super().gossip() if self._versions else None
