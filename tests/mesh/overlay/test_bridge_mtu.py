"""The announced MTU, and the fitting of packets to a bridge's."""

import struct

import pytest

from mesh.overlay.bridge_mtu import fit_frame, parse_announced_mtu

MACS = bytes.fromhex("02aa00000200 02aa00000100")


def ipv4(size, *, df):
    header = struct.pack(">BBHHHBBH", 0x45, 0, size, 7, 0x4000 * df, 64, 17, 0) + bytes((10, 32, 0, 1, 10, 32, 0, 2))
    return (MACS + b"\x08\x00" + header).ljust(14 + size, b"x")


def ipv6(size):
    header = struct.pack(">IHBB", 6 << 28, size - 40, 17, 64) + b"\xfd" * 32
    return (MACS + b"\x86\xdd" + header).ljust(14 + size, b"x")


@pytest.mark.parametrize(
    ("text", "mtu"),
    [("576", 576), ("65535", 65535), ("575", None), ("65536", None), ("", None), ("-1", None), ("9" * 5000, None)],
    ids=lambda value: str(value)[:8],
)
def test_announced_mtu_is_ignored_unless_valid(text, mtu):
    assert parse_announced_mtu({"BridgeMTU": text}) == mtu


@pytest.mark.parametrize(
    ("frame", "mtu", "flooded", "sizes", "reported"),
    [
        pytest.param(ipv4(1376, df=True), 1376, False, [1376], None, id="fits"),
        pytest.param(ipv4(1377, df=True), 1376, False, [], 1376, id="DF"),
        pytest.param(ipv4(1500, df=False), 1376, False, [1372, 148], None, id="no DF"),
        pytest.param(ipv4(1500, df=True), 1376, True, [1372, 148], None, id="flood with DF"),
        pytest.param(ipv6(1500), 1376, False, [1376, 180], 1376, id="IPv6"),
        pytest.param(ipv6(1500), 1376, True, [1376, 180], None, id="IPv6 flood"),
        pytest.param(ipv6(1280), 1000, False, [1000, 336], None, id="IPv6 minimum"),
        pytest.param(ipv6(1500), 1000, False, [1000, 556], 1280, id="bridge below the IPv6 minimum"),
        pytest.param(MACS + b"\x88\xb5" + bytes(1500), 1376, False, [1500], None, id="not IP"),
    ],
)
def test_packet_is_fragmented_or_refused_as_by_an_ip_router(frame, mtu, flooded, sizes, reported):
    pieces, error = fit_frame(frame, mtu, flooded=flooded)
    assert [len(piece) - 14 for piece in pieces] == sizes
    field = 40 if frame[12] == 0x08 else 60
    assert (error and int.from_bytes(error[field : field + 2])) == reported
