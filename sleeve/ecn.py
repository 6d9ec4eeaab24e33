"""The ECN field at both ends of the tunnel (RFC 6040). Sans-IO; sleeve/core/ecn.c does the same.

Frames that are not IP or have a VLAN tag count as Not-ECT.

The tests of `EcnValidation` accompany the first check of the path MTU in each heartbeat round of 10 s, and that of a
new address, much as in RFC 9000, section 13.4.2. The sender copies the field only if all were acknowledged in this
round or the previous one, so a path that begins to drop such datagrams loses them for at most 20 s. An underlay that
sets CE on all datagrams loses heartbeats too, and counts as one that blocks UDP.
Source: docs/protocol/extensions.md, "ECN".
"""

from mesh.overlay.frames import ETHERNET_HEADER, ETHERTYPE_IPV4, is_ipv6

# The handshake feature of a peer that passes congestion marks on. Others would lose them, so they get only Not-ECT.
ECN_FEATURE = "SleeveECN"
NOT_ECT, ECT_1, ECT_0, CE = range(4)
ECN_MASK = 3
# The outer values that can change a frame.
MARKS = (ECT_1, CE)
# The byte that has the field in both IP versions, and the field's position in that of IPv6.
_FIELD_AT, _IPV6_SHIFT = ETHERNET_HEADER + 1, 4
_CHECKSUM = slice(ETHERNET_HEADER + 10, ETHERNET_HEADER + 12)
_MIN_IPV4_FRAME = ETHERNET_HEADER + 20
# ECN tests are MTU tests of reserved sizes, each of which is sent with its own outer field.
_TEST_SIZES = {11: ECT_1, 12: ECT_0, 13: CE}
ECN_TESTS = {bytes(ETHERNET_HEADER + size): ecn for size, ecn in _TEST_SIZES.items()}


class EcnValidation:
    """Whether a path has recently passed every value of the field. Some underlays drop only ECN-capable packets."""

    def __init__(self) -> None:
        self.is_valid = False
        self._acknowledged: set[int] = set()

    def on_acknowledged(self, size: int) -> None:
        """Note that the peer has received an MTU test of this size."""
        if size in _TEST_SIZES:
            self._acknowledged.add(size)
            self.is_valid |= self._acknowledged == _TEST_SIZES.keys()

    def end_round(self) -> None:
        """Keep the result only if this round's tests have renewed it."""
        self.is_valid = self._acknowledged == _TEST_SIZES.keys()
        self._acknowledged.clear()


def read_ecn(frame: bytes) -> int:
    """Return the ECN field of a frame's IP packet."""
    if frame[12:14] == ETHERTYPE_IPV4 and len(frame) >= _MIN_IPV4_FRAME:
        return frame[_FIELD_AT] & ECN_MASK
    return frame[_FIELD_AT] >> _IPV6_SHIFT & ECN_MASK if is_ipv6(frame) else NOT_ECT


def apply_mark(frame: bytes, mark: int) -> bytes | None:
    """Return a frame whose outer header had one of `MARKS`, or None if it must be dropped (RFC 6040, section 4.2)."""
    inner = read_ecn(frame)
    if inner == NOT_ECT:
        return None if mark == CE and frame not in ECN_TESTS else frame
    if inner in (mark, CE):
        return frame
    marked = bytearray(frame)
    if is_ipv6(frame):
        marked[_FIELD_AT] ^= (inner ^ mark) << _IPV6_SHIFT
    else:
        marked[_FIELD_AT] ^= inner ^ mark
        # An incremental update (RFC 1624) leaves a wrong checksum wrong.
        marked[_CHECKSUM] = ((int.from_bytes(frame[_CHECKSUM]) + inner - mark) % 0xFFFF).to_bytes(2)
    return bytes(marked)
