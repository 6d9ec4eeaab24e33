"""Which datagrams a session accepts, and the limits of fragmentation and coalescing."""

from dataclasses import replace

import pytest

from mesh.base.names import PeerName
from mesh.overlay.fragment import fragment, fragment6
from sleeve.datagram import DatagramError, SealedSession
from sleeve.offload import coalesce_frames
from tests.sleeve.nodes import frame, frame6
from tests.sleeve.offload import Packet, Vnet

KEY = bytes(range(32))
ENDS = b"\2\0\0\0\0\1", b"\2\0\0\0\0\2"


def test_first_datagrams_with_and_without_df_are_each_accepted_once() -> None:
    sender, receiver = SealedSession(PeerName(1), KEY, outbound=True), SealedSession(PeerName(2), KEY, outbound=False)
    datagrams = [sender.seal(b"without", df=False), sender.seal(b"with", df=True)]
    assert [receiver.open(datagram) for datagram in datagrams * 2] == [b"without", b"with", None, None]


def test_datagram_under_a_third_key_is_refused_during_rekeying() -> None:
    receiver = SealedSession(PeerName(2), KEY, outbound=False)
    receiver.accept_new_key(KEY[::-1])
    with pytest.raises(DatagramError, match="decryption failed"):
        receiver.open(SealedSession(PeerName(1), bytes(32), outbound=True).seal(b"forged", df=False))


def test_last_ipv6_fragment_of_the_full_size_ends_the_packet() -> None:
    fragments = fragment6(frame6(40 + 2 * 1232), 1280)
    assert [(len(piece) - 14, piece[57] & 1) for piece in fragments] == [(1280, 1), (1280, 0)]


def test_mtu_without_room_for_eight_bytes_of_payload_yields_no_fragments() -> None:
    assert [len(fragment(frame(36, df=False), mtu)) for mtu in (27, 28)] == [0, 2]
    assert [len(fragment6(frame6(56), mtu)) for mtu in (55, 56)] == [0, 2]


def make_segments(count: int, *, v6: bool = False) -> list[bytes]:
    return [Packet(*ENDS, bytes(100), v6=v6, ident=n, sequence=100 * n).to_bytes() for n in range(count)]


@pytest.mark.parametrize("v6", [False, True])
def test_coalesced_frame_has_the_offload_type_and_checksums_that_the_kernel_expects(v6: bool) -> None:
    (write,) = (b"".join(parts) for parts in coalesce_frames(make_segments(2, v6=v6)))
    whole = Packet(*ENDS, bytes(200), v6=v6, checksum=False)
    assert Vnet.read(write) == replace(Vnet.read(whole.unfinished(100)), header=whole.l4 + 20)
    assert write[Vnet.SIZE :] == whole.to_bytes()


@pytest.mark.parametrize(("count", "writes"), [(64, 1), (65, 2)])
def test_at_most_64_segments_are_coalesced(count: int, writes: int) -> None:
    assert len(list(coalesce_frames(make_segments(count)))) == writes


def test_acknowledgement_without_payload_is_not_absorbed_by_a_flow() -> None:
    acknowledgement = Packet(*ENDS, b"", ident=2, sequence=200).to_bytes()
    assert [parts[-1] for parts in coalesce_frames([*make_segments(2), acknowledgement])][1:] == [acknowledgement]


@pytest.mark.parametrize("start", [b"\x88\xb5\x60", b"\x86\xdd\x40"], ids=["other EtherType", "other version"])
def test_frames_that_look_like_ipv6_are_not_coalesced(start: bytes) -> None:
    frames = [segment[:12] + start + segment[15:] for segment in make_segments(2, v6=True)]
    assert len(list(coalesce_frames(frames))) == 2


@pytest.mark.parametrize(("protocol", "writes"), [(6, 1), (17, 2)])
def test_frames_that_look_like_tcp_are_coalesced_only_if_they_are_tcp(protocol: int, writes: int) -> None:
    # Byte 20 is the Next Header field.
    frames = [segment[:20] + bytes((protocol,)) + segment[21:] for segment in make_segments(2, v6=True)]
    assert len(list(coalesce_frames(frames))) == writes
