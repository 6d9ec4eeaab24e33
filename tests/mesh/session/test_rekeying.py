"""Session keys that change while connections live."""

from random import Random

import pytest

from mesh.base.errors import ProtocolError
from mesh.base.names import PeerName
from mesh.base.timing import TIMING
from mesh.password_changes import change_passwords
from mesh.session.crypto import Opener, Sealer
from mesh.session.handshake import FrameCodec, Handshake
from mesh.session.messages import ExtensionTag
from mesh.session.rekeying import KEY_PACKETS, Rekeying
from tests.mesh.sim import Network, SimOverlayConnection

OLD, NEW = bytes(32), bytes(range(32))


def ends() -> tuple[Rekeying, Rekeying]:
    rng = Random(1)
    dialer, acceptor = (Rekeying(OLD, outbound=end, entropy=rng.randbytes, now=0.0) for end in (True, False))
    return dialer, acceptor


def test_rekeying_gives_both_ends_the_same_new_key() -> None:
    dialer, acceptor = ends()
    assert acceptor.make_offer() is None, "one end begins"
    offer = dialer.make_offer()
    assert offer is not None and dialer.make_offer() is None
    accepted = acceptor.on_message(offer, 5.0)
    assert accepted.reply is not None and not accepted.peer_switched
    confirmed = dialer.on_message(accepted.reply, 5.0)
    assert confirmed.reply == b"" and confirmed.peer_switched
    settled = acceptor.on_message(b"", 5.0)
    assert settled.peer_switched and settled.reply is None
    assert settled.key == confirmed.key == accepted.key == dialer.key == acceptor.key != OLD
    assert not dialer.is_due(0, 104.0, lifetime=100) and dialer.is_due(0, 105.0, lifetime=100)
    assert dialer.is_due(KEY_PACKETS, 6.0, lifetime=100) and not acceptor.is_due(KEY_PACKETS, 1e9, lifetime=100)


@pytest.mark.parametrize("message", [b"", b"x", bytes(31), bytes(32)])
def test_unexpected_rekeying_message_is_refused(message: bytes) -> None:
    dialer, acceptor = ends()
    with pytest.raises(ProtocolError):
        dialer.on_message(message, 0.0)
    with pytest.raises(ProtocolError):
        # An unusable public key, too.
        acceptor.on_message(message, 0.0)


def test_messages_after_key_change_in_same_chunk_use_new_key() -> None:
    sender = FrameCodec(Sealer(OLD, sender_is_dialer=True), None)
    receiver = FrameCodec(None, Opener(OLD, sender_is_dialer=True))
    last = bytes((ExtensionTag.KEY,))
    stream = sender.encode(b"before") + sender.encode(last)
    sender.set_send_key(NEW, dialer=True)
    stream += sender.encode(b"after")
    assert receiver.feed(stream) == [b"before", last]
    receiver.set_receive_key(NEW, dialer=True)
    assert receiver.feed(b"") == [b"after"]


def overlays(network: Network) -> list[SimOverlayConnection]:
    found = [link.overlay for node in network.nodes.values() for link in node.router.connections.values()]
    return [overlay for overlay in found if isinstance(overlay, SimOverlayConnection)]


def test_connections_are_rekeyed_without_closing() -> None:
    network = Network(2)
    nodes = [network.add(number, passwords=(b"secret",)) for number in range(1, 6)]
    for node in nodes[1:]:
        node.connect(nodes[:1])
    assert network.clock.run(20, network.agree)
    first = {link.session_key for node in nodes for link in node.router.connections.values()}
    assert not any(overlay.keys for overlay in overlays(network))
    ended = [node.router.termination_count for node in nodes]
    network.clock.run(3 * (TIMING.key_lifetime + 2 * TIMING.heartbeat))
    made = overlays(network)
    assert len(made) == 20
    assert all(len(overlay.keys) == 3 and overlay.used == overlay.keys[-1] for overlay in made)
    used = {overlay.used for overlay in made}
    assert len(used) == 10, "one for each link, known to both ends"
    assert not used & first
    assert [node.router.termination_count for node in nodes] == ended and network.agree()
    for overlay in made:
        overlay.packets = KEY_PACKETS
    network.clock.run(2 * TIMING.heartbeat)
    assert all(len(overlay.keys) > 3 for overlay in made), "so many packets have had it"


def test_password_change_rekeys_only_peers_with_the_extension(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    network = Network(2)
    one, two, three = (network.add(number, passwords=(b"secret",)) for number in (1, 2, 3))
    introduce = three.router._make_handshake

    def older(*words: object) -> Handshake:
        made = introduce(*words)  # type: ignore[arg-type]
        del made._features["Extensions"]
        return made

    monkeypatch.setattr(three.router, "_make_handshake", older)
    for node in (two, three):
        node.connect([one])
    assert network.clock.run(20, network.agree)
    ended = [node.router.termination_count for node in (one, two, three)]
    for node in (one, two, three):
        change_passwords(node.router, (b"next", b"secret"), ())
    network.clock.run(2 * TIMING.key_lifetime)
    keys = {
        (node.number, peer): len(link.overlay.keys)
        for node in (one, two, three)
        for peer, link in node.router.connections.items()
        if isinstance(link.overlay, SimOverlayConnection)
    }
    assert keys[1, PeerName(2)] == keys[2, PeerName(1)] == 2
    assert keys[1, PeerName(3)] == keys[3, PeerName(1)] == 0
    assert [node.router.termination_count for node in (one, two, three)] == ended
