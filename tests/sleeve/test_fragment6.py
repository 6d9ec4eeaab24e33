"""Fragmentation of IPv6 frames (RFC 8200, section 4.5)."""

from hypothesis import given
from hypothesis import strategies as st

from mesh.overlay.fragment import fragment6
from tests.sleeve.nodes import frame6


def test_fragments_of_a_fragment_keep_its_identification_and_offset() -> None:
    first, last = fragment6(frame6(2040), 1280)
    pieces = [*fragment6(first, 700), *fragment6(last, 700)]
    assert [piece[54:62].hex() for piece in pieces] == [
        f"1100{flags:04x}{first[58:62].hex()}" for flags in (0 + 1, 648 + 1, 1232 + 1, 1880)
    ]
    assert b"".join(piece[62:] for piece in pieces) == frame6(2040)[54:]
    assert all(int.from_bytes(piece[18:20], "big") == len(piece) - 54 for piece in pieces)


def test_hop_by_hop_header_is_repeated_before_the_fragment_header() -> None:
    plain = frame6(1280)
    pieces = fragment6(plain[:20] + b"\0" + plain[21:54] + b"\x11" + bytes(7) + plain[62:], 1000)
    assert [(piece[20], piece[54], piece[62]) for piece in pieces] == [(0, 44, 17)] * 2


@given(st.sampled_from([0, 17, 43, 44]), st.binary(max_size=400), st.integers(40, 300))
def test_any_headers_yield_fitting_fragments_or_none(protocol: int, payload: bytes, mtu: int) -> None:
    plain = frame6(40 + len(payload))
    pieces = fragment6(plain[:20] + bytes((protocol,)) + plain[21:54] + payload, mtu)
    assert all(len(piece) <= 14 + mtu for piece in pieces)
