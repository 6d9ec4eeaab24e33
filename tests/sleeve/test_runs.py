"""Datagrams received together are checked one by one, and frames read together keep their rules."""

import socket
import struct
from collections.abc import Iterator

import pytest

from mesh.base.names import PeerName
from sleeve.datagram import frame_header
from tests.sleeve.offload import Packet, Vnet, cut
from tests.sleeve.stacks import FAR, LOCAL, OURSELF, REMOTE, Ear, Stack

_UDP_SEGMENT = 103


@pytest.fixture
def stack() -> Iterator[Stack]:
    made = Stack("python")
    made.heard()
    yield made
    made.close()


def segments(packet: Packet, size: int = 1000) -> list[bytes]:
    """The frames that a packet's payload makes, `size` octets each."""
    raw = packet.unfinished(size)
    return cut(Vnet.read(raw), raw[Vnet.SIZE :])


def sealed(ear: Ear, frames: list[bytes]) -> list[bytes]:
    """A datagram of each, from this neighbour to us."""
    return [ear.session.seal(frame_header(PeerName(ear.name), OURSELF, len(each)) + each, True) for each in frames]


def send_as_one(ear: Ear, datagrams: list[bytes]) -> None:
    """Equal datagrams in one call, which loopback hands over as one."""
    size = struct.pack("=H", len(datagrams[0]))
    ear.sock.sendmsg(datagrams, [(socket.IPPROTO_UDP, _UDP_SEGMENT, size)], 0, ear.to)


@pytest.mark.parametrize("neighbour", [2, 3], ids=["sealed", "plain"])
def test_a_datagram_under_a_strange_name_is_nobodys(stack: Stack, neighbour: int) -> None:
    ear, frames = stack.ears[neighbour], segments(Packet(LOCAL, REMOTE, bytes(8000), checksum=False))
    datagrams = sealed(ear, frames)
    datagrams[4] = b"\0\0\0\0\0\x63" + datagrams[4][6:]
    send_as_one(ear, datagrams)
    stack.settle()
    assert stack.injected() == frames[:4] + frames[5:]
    assert stack.path.counts["unknown-sender"] == 1


def test_what_is_forged_or_comes_again_costs_only_itself(stack: Stack) -> None:
    ear, frames = stack.ears[2], segments(Packet(LOCAL, REMOTE, bytes(8000), checksum=False))
    datagrams = sealed(ear, frames)
    datagrams[3] = datagrams[3][:-1] + bytes((datagrams[3][-1] ^ 1,))
    datagrams[5] = datagrams[1]
    send_as_one(ear, datagrams)
    stack.settle()
    assert stack.injected() == [*frames[:3], frames[4], *frames[6:]]
    assert (stack.counts["malformed"], stack.counts["replayed"], stack.counts["frames-in"]) == (1, 1, 6)


def test_a_run_is_on_the_bridge_as_one_frame(stack: Stack) -> None:
    ear, frames = stack.ears[2], segments(Packet(LOCAL, REMOTE, bytes(7300), flags=0x18, checksum=False))
    send_as_one(ear, sealed(ear, frames))
    stack.settle()
    assert len(stack.tap.recv(70000)) == Vnet.SIZE + 54 + 7300


def test_frames_read_together_are_packed_as_if_each_came_alone(stack: Stack) -> None:
    large = segments(Packet(REMOTE, LOCAL, bytes(4300), checksum=False), 1300)
    small = [Packet(REMOTE, LOCAL, bytes(100), udp=True, ident=number).octets() for number in range(12)]
    other = segments(Packet(FAR, LOCAL, bytes(2600), checksum=False), 1300)
    for frame in (*large, *small, *other):
        stack.tap.send(Vnet().octets() + frame)
    stack.settle()
    heard, datagrams = stack.ears[2].heard()
    assert [sent[4] for sent in heard] == large + small
    # Three full ones; the short end with six small ones (156 octets each with their headers); the other six.
    assert datagrams == 5
    assert [sent[4] for sent in stack.ears[3].heard()[0]] == other
