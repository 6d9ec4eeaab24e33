"""Messages in datagrams and in TCP streams, whatever the order of segments."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.weave_py.policy.names.packets import FIN, RST, SYN, frame, make_datagram, make_segment, wrap_ip
from weave_py.policy.names import streams
from weave_py.policy.names.streams import MAX_EARLY_SEGMENTS, MAX_STREAMS, MessageExtractor


def extract(*packets: bytes) -> list[bytes]:
    extractor = MessageExtractor()
    return [message for packet in packets for message in extractor.extract_messages(packet)]


@pytest.mark.parametrize(
    "packet",
    [
        wrap_ip(17, make_datagram(b"message")) + b"padding",
        wrap_ip(17, make_datagram(b"message"), 6),
        wrap_ip(60, b"\x11\1" + bytes(14) + make_datagram(b"message"), 6),
    ],
    ids=["IPv4", "IPv6", "destination options"],
)
def test_datagram_is_one_message(packet: bytes) -> None:
    assert extract(packet) == [b"message"]


@given(
    st.lists(st.binary(max_size=30), min_size=1, max_size=4),
    st.sampled_from([0, 2**31 - 9, 2**32 - 9]),
    st.sampled_from([4, 6]),
    st.data(),
)
def test_stream_is_reassembled_from_reordered_and_overlapping_segments(
    messages: list[bytes], first: int, version: int, choices: st.DataObject
) -> None:
    stream = frame(*messages)
    cuts = sorted({0, len(stream), *choices.draw(st.lists(st.integers(0, len(stream)), max_size=8))})
    spans = [*pairwise(cuts), *zip(cuts, cuts[2:], strict=False)]
    segments = [
        make_segment(first + 1 + start, stream[start:end], FIN * (end == len(stream)), version=version)
        for start, end in choices.draw(st.permutations(spans))
    ]
    assert extract(make_segment(first, flags=SYN, version=version), *segments) == messages


def test_repeated_syn_keeps_the_stream_and_a_new_one_replaces_it() -> None:
    syn, stream = make_segment(0, flags=SYN), frame(b"message")
    assert extract(syn, make_segment(1, stream[:4]), syn, make_segment(5, stream[4:])) == [b"message"]
    assert extract(syn, make_segment(1, stream[:4]), make_segment(70, flags=SYN), make_segment(71, stream)) == [
        b"message"
    ]


def test_stream_is_not_read_from_its_middle() -> None:
    assert extract(make_segment(1, frame(b"text of a TXT record"))) == []
    assert extract(make_segment(0, flags=SYN), make_segment(1, flags=RST), make_segment(1, frame(b"late"))) == []


def test_stream_that_was_silent_longest_is_forgotten() -> None:
    opened = [make_segment(0, flags=SYN, port=port) for port in range(MAX_STREAMS + 1)]
    assert extract(*opened, *(make_segment(1, frame(b"%d" % port), port=port) for port in (0, 1))) == [b"1"]


@pytest.mark.parametrize("count", [MAX_EARLY_SEGMENTS, MAX_EARLY_SEGMENTS + 1])
def test_segments_behind_a_gap_are_bounded(count: int) -> None:
    segments = [make_segment(1 + 3 * number, frame(b"m")) for number in (*range(1, count + 1), 0)]
    assert len(extract(make_segment(0, flags=SYN), *segments)) == (count + 1 if count == MAX_EARLY_SEGMENTS else 0)


def test_buffered_bytes_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "MAX_BUFFERED_BYTES", 250)
    parts = [(0, b"", SYN), (1, frame(bytes(100))[:-1], 0)]
    begun = [make_segment(*part, port=port) for port in range(3) for part in parts]
    assert len(extract(*begun, *(make_segment(102, b"\0", port=port) for port in range(3)))) == 2
