"""Tells a host's announcement of a MAC address that has moved here from the reflection of one that we delivered.

Announcements are gratuitous ARP, RARP (which hypervisors send after a migration), and neighbour advertisements to all
nodes. They are rare, so each one that arrives from a link is remembered for a moment, here or by the eBPF programs.
sleeve/core/rx.c and fastdp/fastdp.bpf.c recognise at least the same frames.
Source: RFC 5227, section 3; RFC 903; RFC 4861, section 7.2.6.
"""

from collections.abc import Callable

from mesh.overlay.frames import ETHERTYPE_IPV6
from mesh.overlay.mac import REFLECTION_WINDOW_S

# Announcements are compared by this many bytes: a whole ARP frame, without the padding that a reflector may add.
KEY_BYTES = 42
_ARP, _RARP = b"\x08\x06", b"\x80\x35"
_ALL_NODES = b"\x33\x33\0\0\0\1"
_ICMPV6, _ADVERTISEMENT = b"\x3a", b"\x88"
_MAX_ENTRIES = 4096


def is_announcement(frame: bytes) -> bool:
    if len(frame) < KEY_BYTES or not frame[0] & 1:
        return False
    ethertype = frame[12:14]
    if ethertype == ETHERTYPE_IPV6:
        return frame.startswith(_ALL_NODES) and frame[20:21] == _ICMPV6 and frame[54:55] == _ADVERTISEMENT
    return ethertype == _RARP or (ethertype == _ARP and frame[28:32] == frame[38:42])


class DeliveredAnnouncements:
    """The announcements that links have recently delivered. Times are monotonic, in seconds."""

    def __init__(self) -> None:
        self._times: dict[bytes, float] = {}
        # Returns when the kernel last delivered an announcement with this key, or None.
        self.read_kernel_time: Callable[[bytes], float | None] = lambda key: None

    def record(self, frame: bytes, now: float) -> None:
        self._times.pop(frame[:KEY_BYTES], None)
        self._times[frame[:KEY_BYTES]] = now
        if len(self._times) > _MAX_ENTRIES:
            del self._times[next(iter(self._times))]

    def is_reflection(self, frame: bytes, now: float) -> bool:
        """Return whether an announcement from the local bridge equals one that was just delivered to it."""
        times = self._times.get(frame[:KEY_BYTES]), self.read_kernel_time(frame[:KEY_BYTES])
        return any(time is not None and now - time < REFLECTION_WINDOW_S for time in times)
