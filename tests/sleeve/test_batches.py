"""In the Python path, datagrams of one batch are checked singly, and frames of one batch are packed as usual."""

import socket
import struct
from collections.abc import Iterator

import pytest

from mesh.base.names import PeerName
from sleeve.datagram import frame_header
from tests.sleeve.offload import Packet, Vnet, cut
from tests.sleeve.stacks import FAR, LOCAL, OURSELF, REMOTE, Neighbour, Stack

_UDP_SEGMENT = 103


@pytest.fixture
def stack() -> Iterator[Stack]:
    node = Stack("python")
    node.read_sent()
    yield node
    node.close()


def segments(packet: Packet, size: int = 1000) -> list[bytes]:
    """Segment a packet into frames with `size` bytes of payload each."""
    raw = packet.unfinished(size)
    return cut(Vnet.read(raw), raw[Vnet.SIZE :])


def sealed(neighbour: Neighbour, frames: list[bytes]) -> list[bytes]:
    """Build one datagram for each frame, from this neighbour to us."""
    return [
        neighbour.session.seal(frame_header(PeerName(neighbour.name), OURSELF, len(frame)) + frame, True)
        for frame in frames
    ]


def send_as_one(neighbour: Neighbour, datagrams: list[bytes]) -> None:
    """Send equal datagrams with UDP GSO; loopback delivers them as one GRO message."""
    size = struct.pack("=H", len(datagrams[0]))
    neighbour.sock.sendmsg(datagrams, [(socket.IPPROTO_UDP, _UDP_SEGMENT, size)], 0, neighbour.to)


@pytest.mark.parametrize("peer", [2, 3], ids=["sealed", "plain"])
def test_datagram_with_an_unknown_sender_is_dropped_from_its_batch(stack: Stack, peer: int) -> None:
    neighbour, frames = stack.neighbours[peer], segments(Packet(LOCAL, REMOTE, bytes(8000), checksum=False))
    datagrams = sealed(neighbour, frames)
    datagrams[4] = b"\0\0\0\0\0\x63" + datagrams[4][6:]
    send_as_one(neighbour, datagrams)
    stack.settle()
    assert stack.injected() == frames[:4] + frames[5:]
    assert stack.path.counts["unknown-sender"] == 1


def test_forged_and_replayed_datagrams_are_dropped_from_their_batch(stack: Stack) -> None:
    neighbour, frames = stack.neighbours[2], segments(Packet(LOCAL, REMOTE, bytes(8000), checksum=False))
    datagrams = sealed(neighbour, frames)
    datagrams[3] = datagrams[3][:-1] + bytes((datagrams[3][-1] ^ 1,))
    datagrams[5] = datagrams[1]
    send_as_one(neighbour, datagrams)
    stack.settle()
    assert stack.injected() == [*frames[:3], frames[4], *frames[6:]]
    assert (stack.counts["malformed"], stack.counts["replayed"], stack.counts["frames-in"]) == (1, 1, 6)


def test_frames_read_together_are_packed_as_if_each_came_alone(stack: Stack) -> None:
    large = segments(Packet(REMOTE, LOCAL, bytes(4300), checksum=False), 1300)
    small = [Packet(REMOTE, LOCAL, bytes(100), udp=True, ident=number).to_bytes() for number in range(12)]
    other = segments(Packet(FAR, LOCAL, bytes(2600), checksum=False), 1300)
    for frame in (*large, *small, *other):
        stack.tap.send(Vnet().to_bytes() + frame)
    stack.settle()
    received, datagrams = stack.neighbours[2].read_sent()
    assert [sent[4] for sent in received] == large + small
    # Three full ones; the short end with six small ones (156 bytes each with their headers); the other six.
    assert datagrams == 5
    assert [sent[4] for sent in stack.neighbours[3].read_sent()[0]] == other
