"""IPv4 headers at the limits of their length field."""

import pytest

from mesh.overlay.frames import IPv4Header, parse_ipv4_header


@pytest.mark.parametrize(
    ("words", "present", "expected"),
    [(4, 60, None), (5, 20, IPv4Header(20, 60, False)), (15, 59, None), (15, 60, IPv4Header(60, 60, False))],
)
def test_ipv4_header_is_parsed_only_if_complete(words: int, present: int, expected: IPv4Header | None) -> None:
    packet = bytes((0x40 | words, 0, 0, 60)).ljust(present, b"\0")
    assert parse_ipv4_header(bytes(12) + b"\x08\0" + packet) == expected
