"""The Python path groups frames of one flow, and coalesces those of one TCP flow for the bridge (GRO)."""

import itertools
from collections.abc import Callable
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mesh.overlay.frames import group_into_runs, parse_ipv4_header, split_run
from sleeve import offload
from sleeve.offload import coalesce_frames
from tests.sleeve.offload import Packet, Vnet, cut

A, B = b"\2\0\0\0\0\1", b"\2\0\0\0\0\2"

packets = st.builds(
    Packet,
    st.just(A),
    st.just(B),
    st.binary(min_size=1, max_size=4000),
    v6=st.booleans(),
    ident=st.integers(0, 0xFFFF),
    df=st.booleans(),
    sequence=st.integers(0, 0xFFFFFFFF),
    acknowledged=st.integers(0, 0xFFFFFFFF),
    flags=st.sampled_from([0x10, 0x18, 0x11, 0x90]),
    options=st.sampled_from([b"", b"\1\1\x08\x0a" + bytes(8), b"\1" * 40]),
    window=st.integers(0, 0xFFFF),
    tos=st.integers(0, 255),
    checksum=st.just(False),
)


@pytest.fixture(params=["numpy", "no numpy"], autouse=True, scope="module")
def numbers(request: pytest.FixtureRequest) -> object:
    """With numpy and without."""
    if request.param == "numpy":
        yield pytest.importorskip("numpy", reason="numpy is not installed: pip install '.[fast]'")
        return
    original, offload.load_numpy = offload.load_numpy, lambda: None
    yield
    offload.load_numpy = original


def segments(packet: Packet, size: int) -> list[bytes]:
    """Segment a packet into frames with `size` bytes of payload each."""
    raw = packet.unfinished(size)
    return cut(Vnet.read(raw), raw[Vnet.SIZE :])


def on_the_bridge(frames: list[bytes]) -> list[list[bytes]]:
    """The frames into which the kernel segments each write."""
    writes = [b"".join(parts) for parts in coalesce_frames(frames)]
    return [cut(Vnet.read(write), write[Vnet.SIZE :]) for write in writes]


def counts(frames: list[bytes]) -> list[int]:
    """Count the frames in each write; they must arrive unchanged and in order."""
    groups = on_the_bridge(frames)
    assert [frame for group in groups for frame in group] == frames
    return [len(group) for group in groups]


@given(packets, st.integers(100, 2000))
def test_coalesced_segments_are_unchanged_after_segmentation(packet: Packet, size: int) -> None:
    frames = segments(packet, size)
    groups = counts(frames)
    if packet.flags == 0x10 and len(frames) > 1:
        # A number that wraps around to zero begins another write.
        assert len(groups) <= 3, "they were joined indeed"


@pytest.mark.parametrize("v6", [False, True])
@pytest.mark.parametrize("size", [1, 2, 3, 999, 1000, 1001, 1388])
def test_shorter_last_segment_is_coalesced_with_its_flow(size: int, v6: bool) -> None:
    payload = bytes(range(256)) * 50
    packet = Packet(A, B, payload[: 9 * size + (size + 1) // 2], v6=v6, flags=0x18, checksum=False)
    assert counts(segments(packet, size)) == [10]


def test_frame_that_does_not_continue_the_flow_ends_coalescing() -> None:
    flow = Packet(A, B, bytes(8000), checksum=False)
    frames = segments(flow, 1000)
    other = segments(replace(flow, ports=(7, 8)), 1000)
    assert counts([*frames[:4], other[0], *frames[4:]]) == [4, 1, 4]
    assert counts(list(itertools.chain.from_iterable(zip(frames, other, strict=True)))) == [1] * 16
    assert counts([*frames[:3], *frames[2:]]) == [3, 6], "one came twice"
    assert counts([*frames[:3], *frames[4:]]) == [3, 4], "one is missing"


@pytest.mark.parametrize("offset", [14 + 8, 14 + 10, 34 + 16, 34 + 20, -1])
@pytest.mark.parametrize("which", [0, 3, 7])
def test_corrupted_frame_and_its_neighbours_are_not_coalesced(offset: int, which: int) -> None:
    frames = segments(Packet(A, B, bytes(7500), checksum=False), 1000)
    damaged = bytearray(frames[which])
    damaged[offset] ^= 1
    frames[which] = bytes(damaged)
    assert frames[which] in [group[0] for group in on_the_bridge(frames) if len(group) == 1]
    counts(frames)


@pytest.mark.parametrize(
    "change",
    [
        lambda packet: replace(packet, flags=0x30),
        lambda packet: replace(packet, flags=0x02),
        lambda packet: replace(packet, vlan=b"\x81\0\0\7"),
        lambda packet: replace(packet, payload=b""),
        lambda packet: replace(packet, udp=True),
    ],
    ids=["urgent", "syn", "vlan", "empty", "udp"],
)
def test_ineligible_frames_are_never_coalesced(change: Callable[[Packet], Packet]) -> None:
    packet = change(Packet(A, B, bytes(1000)))
    payload = len(packet.payload)
    frames = [replace(packet, sequence=number * payload, ident=number).to_bytes() for number in range(4)]
    assert counts(frames) == [1] * 4


frame = st.one_of(
    st.binary(max_size=80),
    packets.map(Packet.to_bytes),
    st.builds(lambda head, rest: A + B + head + rest, st.sampled_from([b"\x08\0\x45", b"\x08\0\x46", b"\x86\xdd\x60"]),
              st.binary(max_size=40)),
)  # fmt: skip


@given(st.lists(frame, max_size=12))
def test_frames_of_a_run_share_one_forwarding_decision(frames: list[bytes]) -> None:
    runs = [split_run(run) for run in group_into_runs(frames)]
    assert [frame for run in runs for frame in run] == frames
    for first, *others in runs:
        for other in others:
            assert other[:14] == first[:14]
            assert len(other) <= len(first)
            headers = parse_ipv4_header(first), parse_ipv4_header(other)
            assert [header and header.df for header in headers] in ([None, None], [True, True], [False, False])


def test_frames_with_the_same_addresses_form_one_run() -> None:
    frames = segments(Packet(A, B, bytes(7500), checksum=False), 1000)
    back = Packet(B, A, b"").to_bytes()
    assert [len(split_run(run)) for run in group_into_runs([*frames, back, *frames])] == [8, 1, 8]
