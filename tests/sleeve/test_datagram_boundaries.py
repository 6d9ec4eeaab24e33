"""Where the replay windows of a session meet, and which frames must not be coalesced."""

import pytest

from mesh.base.names import PeerName
from sleeve.datagram import SealedSession
from sleeve.offload import coalesce_frames
from tests.sleeve.offload import Packet

KEY = bytes(range(32))


def test_first_datagrams_with_and_without_df_are_each_accepted_once() -> None:
    sender, receiver = SealedSession(PeerName(1), KEY, outbound=True), SealedSession(PeerName(2), KEY, outbound=False)
    datagrams = [sender.seal(b"without", df=False), sender.seal(b"with", df=True)]
    assert [receiver.open(datagram) for datagram in datagrams * 2] == [b"without", b"with", None, None]


@pytest.mark.parametrize(("protocol", "writes"), [(6, 1), (17, 2)])
def test_frames_that_look_like_tcp_are_coalesced_only_if_they_are_tcp(protocol: int, writes: int) -> None:
    ends = b"\2\0\0\0\0\1", b"\2\0\0\0\0\2"
    frames = [Packet(*ends, bytes(100), v6=True, sequence=sequence).to_bytes() for sequence in (0, 100)]
    # Byte 20 is the Next Header field.
    frames = [frame[:20] + bytes((protocol,)) + frame[21:] for frame in frames]
    assert len(list(coalesce_frames(frames))) == writes
