"""A member of a simulated mesh that writes the messages and datagrams of NAT traversal itself."""

from collections.abc import Sequence

from mesh.base.names import PeerName
from mesh.nat import wire
from mesh.nat.interfaces import Address
from mesh.nat.wire import Candidate, DatagramKind, Description, MessageKind
from mesh.session.crypto import KeyPair
from mesh.session.messages import Tag, encode_gossip_unicast
from tests.mesh.nat.sites import Nat, Sites

TOKEN = b"\xfftoken"


class Member:
    """A member and its `target`, which is behind NAT and is reached through a hub."""

    def __init__(self, **settings: object) -> None:
        self.sites = Sites()
        self.hub, self.target = self.sites.start_star(Nat.PORT_PRESERVING, **settings)
        self.node = self.sites.add_host(Nat.SYMMETRIC, discovery=False)
        self.name = PeerName(self.node.number)
        self.node.join(self.hub)
        self._keys = KeyPair(bytes(range(32)))
        self.key = bytes(32)
        # The target's offers and answers.
        self.descriptions: list[tuple[int, Description]] = []
        self.node.router.nat.on_unicast = self._on_unicast  # type: ignore[method-assign]
        self.sites.clock.run(0.5)

    def _on_unicast(self, sender: PeerName, message: bytes) -> None:
        if message[0] in (MessageKind.OFFER, MessageKind.ANSWER):
            description = wire.decode_description(message[1:])
            self.descriptions.append((message[0], description))
            self.key = wire.derive_key(self._keys, description)

    def send_message(self, message: bytes, origin: PeerName | None = None) -> None:
        unicast = encode_gossip_unicast(wire.NAT_CHANNEL, origin or self.name, PeerName(self.target.number), message)
        self.node.router.connections[PeerName(self.hub.number)].send(Tag.GOSSIP_UNICAST, unicast)

    def describe(self, kind: MessageKind, attempt_id: int, addresses: Sequence[Address]) -> bytes:
        candidates = tuple(Candidate(address, is_host=True) for address in addresses)
        return bytes((kind,)) + wire.encode_description(Description(attempt_id, TOKEN, self._keys.public, candidates))

    def offer(self, addresses: Sequence[Address], origin: PeerName | None = None) -> None:
        """Send an offer and its start message, and wait for the answer."""
        self.send_message(self.describe(MessageKind.OFFER, 1, addresses), origin)
        self.send_message(bytes((MessageKind.START,)) + wire.encode_notice(1), origin)
        self.sites.clock.run(0.1)

    def send_datagram(self, kind: int, body: bytes, source: Address) -> None:
        """Deliver a datagram to the target as if it came from any address."""
        datagram = wire.seal_datagram(self.key, self.target.token, self.name, kind, body)  # type: ignore[arg-type]
        self.target.receive_datagram(self.node.number, datagram, source)

    def respond_from(self, address: Address, checked: Address | None = None) -> None:
        """Respond to the last check that the target has sent to `checked`, or else to `address`."""
        opened = [wire.open_datagram(self.key, payload) for payload in self.list_sent_to(checked or address)]
        check = [each[1] for each in opened if each is not None and each[0] == DatagramKind.CHECK][-1]
        body = check[: wire.NONCE_SIZE] + wire.encode_address(("198.51.100.2", 6783))
        self.send_datagram(DatagramKind.RESPONSE, body, address)

    def list_sent_to(self, address: Address) -> list[bytes]:
        return [datagram.payload for datagram in self.sites.datagrams if datagram.destination == address]
