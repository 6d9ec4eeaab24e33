"""The wire format of our extensions is stable, so that releases interoperate (docs/protocol/extensions.md)."""

import asyncio
import socket
from types import SimpleNamespace
from typing import Any, cast

import pytest

from mesh.base.interfaces import ConnectionParams
from mesh.base.names import PeerName, peer_name_to_bytes
from mesh.gossip.replication import RepairRequest, Replica, Update, Updates
from mesh.overlay.bindings import BindingTable
from mesh.overlay.bindings_wire import CHANNEL, BindingCodec
from mesh.password_rotation import PasswordChange, compute_proof, encode_change
from mesh.peering import name_collisions
from mesh.session.messages import ExtensionTag
from mesh.session.rekeying import Rekeying
from mesh.topology import gossip as topology_gossip
from mesh.topology.peers import PeerEntry
from tests.mesh.sim import Network, Node
from tests.vectors import load
from weave_py.router.agreement import gossip as agreement

VECTORS = {vector["name"]: bytes.fromhex(vector["hex"]) for vector in load("mesh", "extensions.json")}
HOST1, HOST2 = PeerName(0x020000000001), PeerName(0x020000000002)
ENTRY = PeerEntry(HOST1, "host1", 111, 2, 1, True)
KEY = bytes(range(32))


def digest() -> bytes:
    return bytes((ExtensionTag.DIGEST,)) + topology_gossip._DIGEST.pack(ENTRY.fingerprint, 1)


def notices() -> bytes:
    record = topology_gossip._RECORD.pack(peer_name_to_bytes(HOST1), ENTRY.uid, ENTRY.version)
    return bytes((ExtensionTag.SUMMARY, 1)) + record


def name_collision() -> bytes:
    sent: list[bytes] = []
    connection = SimpleNamespace(is_weave_net=False, send=lambda tag, payload: sent.append(bytes((tag,)) + payload))
    name_collisions._notify_peer(cast(Any, connection), "192.168.1.12", refused=True)
    return sent[0]


def new_key() -> bytes:
    """The dialer's public key, the acceptor's, and the key that both compute."""
    dialer = Rekeying(KEY, outbound=True, entropy=lambda size: b"\1" * size, now=0)
    acceptor = Rekeying(KEY, outbound=False, entropy=lambda size: b"\2" * size, now=0)
    offer = dialer.make_offer()
    assert offer is not None
    answer = acceptor.on_message(offer, 0).reply
    assert answer is not None
    confirmed = dialer.on_message(answer, 0)
    assert acceptor.on_message(b"", 0).key == confirmed.key
    return offer + answer + confirmed.key


def state() -> bytes:
    record = agreement.DigestRecord(111, 1_700_000_000_000, {"topology": agreement.SubjectDigest(ENTRY.fingerprint, 1)})
    return agreement.encode_record(record)


def bindings() -> bytes:
    """A host's first change, its digest after that, and its request."""
    table, codec = BindingTable(HOST1), BindingCodec()
    replica = Replica(CHANNEL, Node(Network(), HOST1, ENTRY.uid).router.open_channel, codec, table)
    changes = table.set_own({bytes((10, 32, 0, 1)): bytes.fromhex("02aa00000001")})
    replica.publish(changes)
    update, request = Updates([Update(replica.version, 0, changes)]), RepairRequest([replica.version])
    return codec.encode(update) + replica.gossip() + codec.encode(request)


@pytest.mark.parametrize(
    ("name", "encode"),
    [
        ("topology-digest", digest),
        ("topology-notices", notices),
        ("namesake", name_collision),
        ("new-key", new_key),
        ("digests", state),
        (
            "digest-of-text",
            lambda: agreement.compute_digest(["10.32.0.0 786432 02:00:00:00:00:01"]).value.to_bytes(8, "big"),
        ),
        ("bindings", bindings),
        ("password-answer", lambda: b"\1" + bytes(range(16)) + compute_proof(b"s3cr3t", bytes(range(16)), HOST1)),
        ("password-change", lambda: encode_change(PasswordChange((b"new", b"s3cr3t"), frozenset((HOST2,))))),
    ],
)
def test_extension_message_matches_its_vector(name: str, encode: Any) -> None:
    assert encode().hex() == VECTORS[name].hex()


async def test_aegis_datagram_matches_its_vector() -> None:
    """The vector is the C extension's first datagram to a peer that it dialled."""
    native = pytest.importorskip("sleeve.native", reason="the core is not built: script/bootstrap")
    path = native.NativePath(asyncio.get_running_loop(), HOST1, "127.0.0.1", 0)
    if not path.cipher:
        path.close()
        pytest.skip("no AES instructions: another processor")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as receiver:
        receiver.bind(("127.0.0.1", 0))
        receiver.settimeout(10)
        params = ConnectionParams(HOST2, "", 7, KEY, ("127.0.0.1", 0), ("127.0.0.1", 0), True, {})
        channel = path.open_channel(params, cast(Any, None), path.cipher)
        channel.set_remote(receiver.getsockname())
        channel.send_alone(HOST1, HOST2, bytes(14) + (7).to_bytes(8, "big"), True)
        path.flush()
        datagram = await asyncio.to_thread(receiver.recv, 2000)
        channel.close()
        path.close()
    assert datagram.hex() == VECTORS["aegis-heartbeat"].hex()
