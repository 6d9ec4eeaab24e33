"""Fuzz targets for the handshake, framing and messages of the mesh."""

from random import Random

from mesh import gob
from mesh.base.names import PeerName
from mesh.report import read_status
from mesh.session.crypto import Opener
from mesh.session.features import FEATURE_MAP, parse_features
from mesh.session.handshake import FrameCodec, GobStreamCodec, Handshake
from mesh.session.messages import decode_gossip, decode_gossip_unicast
from mesh.session.rekeying import Rekeying
from mesh.topology.peers import Topology
from tests.fuzz.target import Target
from tests.mesh.rotations import create_rotation
from tests.mesh.sim import Network
from tests.vectors import load
from weave_py.router.agreement.gossip import decode_record as decode_digests
from weave_py.router.agreement.gossip import decode_unicast as decode_digests_query


def _run_handshake(data: bytes, password: bool, version: int) -> None:
    machine = Handshake(
        outbound=bool(data[:1] > b"\x80"),
        name=PeerName(1),
        nickname="fuzzed",
        uid=1,
        conn_id=1,
        short_id=1,
        trusted=False,
        extra={},
        passwords=(b"p",) if password else (),
        max_version=version,
        key_seed=bytes(32),
    )
    machine.receive(b"weave\x01\x02" + data, 0.0)


def _decode_gob(data: bytes) -> None:
    decoder = gob.Decoder(data)
    while not decoder.at_end():
        kind, value = decoder.next_any()
        del kind, value


def _merge_topology(data: bytes) -> None:
    topology = Topology(PeerName(1), "us", 9, rng=Random(1))
    topology.merge(data)
    topology.remove_unreachable()
    for _ in topology.encode_full(1 << 20):
        pass


def _renew_key(data: bytes) -> None:
    for outbound in (False, True):
        machine = Rekeying(bytes(32), outbound=outbound, entropy=lambda size: b"\1" * size, now=0.0)
        machine.make_offer()
        machine.on_message(data[:32], 0.0)
        machine.on_message(data[32:], 0.0)


def _send_as_peer(data: bytes) -> None:
    """Send messages as an authenticated peer. The input repeats a tag, a two-byte length and a payload."""
    network = Network(1)
    one, two = (network.add(number, passwords=(b"p",)) for number in (1, 2))
    rotation = create_rotation(one.router, lambda size: b"\1" * size)
    rotation.start(one.router.open_channel(rotation.CHANNEL, rotation))
    two.connect([one])
    network.clock.run(1)
    link = two.router.connections[PeerName(1)]
    while data:
        end = 3 + int.from_bytes(data[1:3], "big")
        link.send(data[0], data[3:end])
        data = data[end:]
    network.clock.run(5)
    read_status(one.router, str)


def _load_vectors(file: str) -> list[bytes]:
    return [bytes.fromhex(vector["hex"]) for vector in load("mesh", file)]


_FRAMES = [bytes.fromhex(vector["hex"]) for vector in load("mesh", "messages.json") if "payload" in vector]
_GOB = [
    *_load_vectors("features.json")[:3],
    *_load_vectors("gob-generic.json"),
    *_FRAMES,
    *(frame[5:] for frame in _FRAMES),
]
_TAGGED = [frame[4:5] + (len(frame) - 5).to_bytes(2, "big") + frame[5:] for frame in _FRAMES] + [
    bytes((tag, 0, len(payload))) + payload
    for tag, payload in ((200, bytes(12)), (201, b"\1" + bytes(44)), (202, bytes(6)), (203, b"\0" + b"10.0.0.1"))
]

TARGETS = {
    "handshake": Target(lambda data: _run_handshake(data, password=False, version=2), seeds=_GOB),
    "handshake_password": Target(lambda data: _run_handshake(data, password=True, version=2), seeds=_GOB),
    "handshake_v1": Target(lambda data: _run_handshake(data, password=False, version=1), seeds=_GOB),
    "handshake_v1_password": Target(lambda data: _run_handshake(data, password=True, version=1), seeds=_GOB),
    "features": Target(lambda data: parse_features(gob.decode(data, FEATURE_MAP)), seeds=_GOB),
    "gob": Target(_decode_gob, seeds=_GOB),
    "frames": Target(lambda data: FrameCodec(None, None).feed(data), seeds=_FRAMES),
    "gob_stream": Target(lambda data: GobStreamCodec(None, None).feed(data), seeds=_GOB),
    "encrypted_frames": Target(
        lambda data: FrameCodec(None, Opener(bytes(32), sender_is_dialer=True)).feed(data), seeds=_FRAMES
    ),
    "gossip": Target(decode_gossip, seeds=_GOB),
    "gossip_unicast": Target(decode_gossip_unicast, seeds=_GOB),
    "topology": Target(_merge_topology, seeds=_load_vectors("topology.json")[:5]),
    "key_renewal": Target(_renew_key),
    "digests": Target(decode_digests),
    "digests_query": Target(decode_digests_query),
    "member": Target(_send_as_peer, seeds=_TAGGED, fixed_steps=500_000),
}
