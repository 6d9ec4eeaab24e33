"""The interface between failure detection (`mesh.failover`) and the data paths, and the frames that they share.

A data path is monitored if its forwarder is `Probed`. Source: docs/protocol/failover.md.
"""

from collections.abc import Sequence
from enum import Enum, IntEnum, auto
from typing import NamedTuple, Protocol, runtime_checkable

# Serial numbers of probes run from 1 to this. A reply with the number 0 is a receipt, which answers no probe.
MAX_SERIAL, RECEIPT = 0xFFFE, 0
# The serial number with which fastdp tests a larger MTU (`fastdp.link_mtu`).
MTU_TRIAL = 0xFFFF
# The most probes of one link that are answered in a second; sleeve/core/rx.c has the same.
MAX_REPLIES = 50
# Up to this many links, floods count as activity, since a connection begins with an ARP request. Each flood then has
# all links probed. sleeve/core/send.c has the same.
MAX_FLOOD_PROBED_LINKS = 16
# Zero MAC addresses keep a looped probe off the bridge. With this EtherType (IEEE 802, local experimental) it is no
# special frame, which routers would not relay.
_LOOPED_HEADER = bytes(12) + b"\x88\xb5"


class ProbeKind(IntEnum):
    """The first byte of a probe or an echo message."""

    REQUEST = 1
    REPLY = 2


class ProbePurpose(Enum):
    """Why a probe is sent. Only the first kind is common, so the others may cost more."""

    FIRST = auto()  # the previous probe was answered
    RETRY = auto()  # it was not, or another data path's was not
    RECOVERY = auto()  # the data path is silent, so the peer's routes may avoid it


class Activity(NamedTuple):
    """The containers' frames on a data path in one period."""

    sent: bool = False
    received: int = 0  # may be 1 for any number, if `min_frames` is 1
    only_floods: bool = False  # there were frames, and all were addressed to groups


class ProbeEvents(Protocol):
    """What the probers of one link report."""

    def on_activity(self) -> None:
        """A frame has passed since `take_activity` last returned none."""

    def on_heartbeat_missed(self) -> None:
        """The peer's heartbeat is overdue, which is the only sign of a failure on an idle link."""

    def on_reply(self, prober: Prober, serial: int) -> None:
        """The reply to a probe, or a receipt, has arrived directly from the peer."""

    def on_keepalive(self, number: int) -> None:
        """A keep-alive has come from the peer's address (`mesh.failover.sleep`)."""


class Prober(Protocol):
    """Failure detection's access to one data path of one link."""

    @property
    def works(self) -> bool:
        """Whether the data path is established and not on hold."""

    @property
    def can_probe(self) -> bool:
        """Whether the peer answers probes on this data path. If not, a later data path's probes stand in."""

    @property
    def receives(self) -> bool:
        """False while replies come over TCP only, and the direction towards us is still silent."""

    @property
    def min_frames(self) -> float:
        """The number of frames in one tick which shows that the path works; infinite if no number does."""

    def attach(self, events: ProbeEvents) -> None:
        """Report to `events` from now on. A call of `take_activity` follows."""

    def take_activity(self) -> Activity:
        """Return the activity since the last call. If there was none, the next frame causes `on_activity`."""

    def send_probe(self, serial: int, purpose: ProbePurpose) -> None: ...

    def send_receipt(self) -> None:
        """Report to the peer that its frames arrive."""

    def set_bypassed(self, bypassed: bool) -> None:
        """Put the data path on hold at both ends, because it is silent and a later one is not; or release it."""


@runtime_checkable
class KeepaliveSender(Prober, Protocol):
    """A prober on whose data path a link can sleep (`mesh.failover.sleep`). Earlier data paths are then on hold."""

    def send_keepalive(self, number: int) -> None:
        """Send a datagram that has only this byte."""


@runtime_checkable
class Probed(Protocol):
    """A forwarder or an overlay's connection whose data paths can be monitored."""

    def list_probers(self) -> Sequence[Prober]:
        """Return a prober for each data path, in order of preference."""


def encode_looped_probe(serial: int) -> bytes:
    """Return the frame that a router addresses to itself, so that Weave Net relays it back."""
    return _LOOPED_HEADER + serial.to_bytes(2, "big")


def parse_looped_probe(frame: bytes) -> int | None:
    """Return the serial number of a looped probe, or None for other frames."""
    if len(frame) != len(_LOOPED_HEADER) + 2 or not frame.startswith(_LOOPED_HEADER):
        return None
    return int.from_bytes(frame[-2:], "big") or None
