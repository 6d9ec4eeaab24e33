"""The headers of a dropped packet, when it is truncated or of another protocol."""

import pytest

from weave_py.npc.kernel.packet import SCTP, TCP, UDP, parse_headers

PORTS, ICMP = b"\0\1\0\2", 1


@pytest.mark.parametrize(("first", "size"), [(0x45, 20), (0x60, 40)])
def test_packet_is_parsed_only_with_its_whole_ip_header(first: int, size: int) -> None:
    packet = bytes((first,)).ljust(size, b"\0")
    assert parse_headers(packet) is not None and parse_headers(packet[:-1]) is None


@pytest.mark.parametrize(
    ("protocol", "payload", "port"),
    [
        pytest.param(ICMP, PORTS, 0, id="protocol without ports"),
        pytest.param(UDP, PORTS[:3], 0, id="truncated ports"),
        pytest.param(UDP, PORTS + bytes(20), 2, id="UDP has no flags"),
        pytest.param(TCP, PORTS + bytes(9), 2, id="TCP without its flags"),
        pytest.param(SCTP, PORTS + bytes(8), 2, id="SCTP without a chunk"),
    ],
)
def test_packet_without_flags_counts_as_opening_a_connection(protocol: int, payload: bytes, port: int) -> None:
    headers = parse_headers(b"\x45" + bytes(8) + bytes((protocol,)) + bytes(10) + payload)
    assert (headers.port, headers.opens) == (port, True)
