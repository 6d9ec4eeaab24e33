"""The interfaces between the frame router, the data paths, the topology and the local bridge.

The data path selection asks each `DataPath` for a `Forwarder` for every connection. Data paths pass frames to the frame
router (`FrameSink`), which asks the `ForwardingTopology` for the next hop and a forwarder to send.
Source: docs/protocol/sleeve.md, "Forwarding"; docs/protocol/gossip.md, "Overlay control".
"""

import operator
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol, runtime_checkable

from mesh.base.interfaces import ConnectionEvents, ConnectionParams, OverlayConnection
from mesh.base.names import PeerName


class ForwardingTopology(Protocol):
    """The mesh's topology as forwarding uses it. Every method is a dictionary look-up, since it runs for each frame."""

    @property
    def ourself(self) -> PeerName: ...

    def knows(self, name: PeerName) -> bool:
        """Return whether a peer is in the topology. Frames of unknown peers are dropped."""

    def unicast(self, destination: PeerName) -> PeerName | None:
        """Return the next hop to a peer over links that both ends have established, or None without a route."""

    def names(self) -> Iterable[PeerName]:
        """Return all known peers, including ourselves."""

    def broadcast(self, source: PeerName) -> Sequence[PeerName]:
        """Return our next hops in the broadcast tree of `source`."""

    def upstream(self, source: PeerName) -> PeerName | None:
        """Return our parent in the broadcast tree of `source`, or None if we have none."""

    def nickname(self, name: PeerName) -> str:
        """Return a peer's nickname, or "" if it is unknown."""

    def short_id(self, name: PeerName) -> int | None:
        """Return a peer's short id, or None if it has none."""


class ForwarderEvents(ConnectionEvents, Protocol):
    """A forwarder's events. A failure ends only its data path, and control messages go to the peer's forwarder."""

    def on_health_changed(self, health: bool) -> None:
        """Put the forwarder on hold with False, or release it with True."""


class LinkTraffic(NamedTuple):
    """The traffic of a link since it began. It counts underlay packets; one may carry several frames."""

    bytes_in: int = 0
    bytes_out: int = 0
    packets_in: int = 0
    packets_out: int = 0
    frames_in: int = 0
    frames_out: int = 0

    def plus(self, other: LinkTraffic) -> LinkTraffic:
        return LinkTraffic(*map(operator.add, self, other, strict=True))


class Forwarder(OverlayConnection, Protocol):
    """One data path on one connection. Its control messages are private to the data path; it ignores unknown tags."""

    @property
    def peer(self) -> PeerName: ...

    @property
    def cipher(self) -> str:
        """The name of the link's encryption, for people; empty if it has none."""

    def read_traffic(self) -> LinkTraffic: ...

    def accepts(self, source: PeerName, destination: PeerName) -> bool:
        """Return whether a frame between these two peers can be carried. fastdp needs short ids for both."""

    def send(self, source: PeerName, destination: PeerName, frame: bytes, broadcast: bool) -> None:
        """Send a frame that `source` captured over this link, towards `destination`. Never raises."""

    @property
    def reason(self) -> str:
        """Why the forwarder carries no frames, for people; empty if it may carry them."""


class PeerRoute(NamedTuple):
    """A peer's entry in a forwarding table."""

    name: PeerName
    forwarder: Forwarder | None  # leads to the next hop; with None, the frame router decides
    # The only neighbour from which frames that the peer captured are accepted (reverse path forwarding, RPF).
    upstream: PeerName | None
    # Until this monotonic time the peer's floods are dropped, since the previous `upstream` may have delivered them
    # already.
    hold_down_until: float = 0.0
    # Whether frames for the peer wait in the frame router, unless the kernel carries them.
    is_awaited: bool = False


class PathTraits(NamedTuple):
    """How the data path selection has to treat a data path."""

    # Its own header marks flooded unicast, so the destination `FLOODED` is not used.
    has_flood_mark: bool = False
    # It logs by itself why it is put on hold.
    logs_faults: bool = False
    # It begins on hold, and is released only if nothing else works; it is then preferred to all others.
    is_last_resort: bool = False
    # Why a connection uses it, for people, if that is always the same.
    reason_for_use: str = ""
    # It can tell which link has brought a frame, and so may carry those of a guest (`mesh.overlay.guests`).
    serves_guests: bool = False


class DataPath(Protocol):
    """A way to carry frames between neighbours, such as `sleeve` or `fastdp`."""

    @property
    def name(self) -> str:
        """The name under which the handshake feature `Overlays` announces this data path."""

    @property
    def traits(self) -> PathTraits: ...

    @property
    def table(self) -> ForwardingTable | None:
        """The table by which the data path forwards without Python, if any. See also `KernelForwardingTable`."""

    @property
    def revision(self) -> object:
        """A value that compares unequal to its predecessor when a link's `attrs` or `reason` may have changed."""

    def features(self) -> Mapping[str, str]:
        """Return further features to announce in the handshake."""

    def attach(self, sink: KernelSink) -> None:
        """Set the receiver of arriving frames, and start. Called once, before the first `prepare`."""

    def prepare(self, params: ConnectionParams, events: ForwarderEvents) -> Forwarder:
        """Return a forwarder for a connection. It sends nothing before `confirm`. Raises OverlayError."""

    def links(self) -> Sequence[Forwarder]:
        """Return the forwarders that are confirmed and not stopped."""

    def report(self) -> Mapping[str, object]:
        """Return the data path's sections of the report's `Router`, by key."""

    def set_passwords(self, passwords: Sequence[bytes], holders: Collection[PeerName], *, encrypts: bool) -> None:
        """Accept these mesh passwords from now on, and with `encrypts` prepare for encrypted frames.

        `holders` are the peers that have proved the first password. Session keys arrive through the forwarders.
        """

    def drop_peer(self, name: PeerName) -> None:
        """Release whatever outlives the connection to a peer, because the peer was removed from the mesh."""

    def close(self) -> None:
        """Close sockets and cancel timers. Forwarders are stopped by their connections."""


class FrameSink(Protocol):
    """The frame router, as data paths and the TAP port use it."""

    def on_captured(self, frame: bytes) -> None:
        """Handle a frame from the local bridge."""

    def on_received(self, source: PeerName, destination: PeerName, frame: bytes, by: PeerName | None = None) -> None:
        """Handle a frame from a link. It was captured at `source` and is addressed to `destination`.

        `by` is the neighbour that sent it. None skips the RPF check, for frames that the kernel has checked or that
        this router has generated.
        """


class KernelSink(FrameSink, Protocol):
    """The frame router, as data paths in the kernel use it."""

    def on_mac_learned(self, mac: bytes, peer: PeerName) -> None:
        """The kernel has seen a new source MAC address at a peer, or at ourselves."""

    def set_kernel_readers(
        self, read_macs: Callable[[], None], read_announcement_time: Callable[[bytes], float | None]
    ) -> None:
        """Set the functions by which an announced move is checked against what the kernel has seen.

        `read_macs` calls `on_mac_learned` for all unreported addresses. `read_announcement_time` returns when the
        kernel last delivered the announcement with a key of `mesh.overlay.mac`, or None.
        """

    def rewrite_tables(self, peer: PeerName | None = None) -> None:
        """Write the routes again soon, since the kernel's table would decide differently now, as for a peer's link."""

    def forget_peer_macs(self, peer: PeerName) -> None:
        """Forget a peer's MAC addresses: the kernel forwards its frames alone from now on, and reports none."""

    def on_flood_upcall(self, source: PeerName, frame: bytes, *, served: bool) -> None:
        """Flood a frame that is already on the bridge. `served` means that the kernel's links have received it."""

    def on_oversize(
        self, source: PeerName, destination: PeerName, frame: bytes, hop: PeerName, mtu: int, *, flooded: bool
    ) -> None:
        """Fragment a frame that exceeds the `mtu` of the kernel's link to `hop`, or answer it with an ICMP error."""


class MtuNegotiation(Protocol):
    """How a new host learns the MTU of the mesh that it joins."""

    def features(self) -> Mapping[str, str]: ...

    def check_peer(self, features: Mapping[str, str], address: str) -> None:
        """Handle the handshake of the peer at this IP address. Raises RenegotiationError if one end changes its MTU."""

    def on_unannounced_mtu(self, mtu: int) -> None:
        """A heartbeat has shown the MTU of a peer whose handshake has none."""


class BridgePort(Protocol):
    """The local bridge, as the frame router uses it: the TAP port."""

    def inject(self, frame: bytes) -> None:
        """Put a frame on the bridge. If the queue is full, drop and count it; never raise or block."""


class ForwardingTable(Protocol):
    """A table by which the kernel or C code forwards frames. Frames that it does not cover go to the frame router.

    Each table is a `KernelForwardingTable` or a `UserSpaceForwardingTable`.
    """

    def set_mac_owner(self, mac: bytes, owner: PeerName | None) -> None:
        """Set the peer behind a MAC address, which may be ourselves. None removes the address."""

    def read_last_seen(self, mac: bytes) -> float:
        """Return when a frame from this address was last forwarded, in the clock's seconds, or 0 for never."""

    def set_routes(self, peers: Sequence[PeerRoute]) -> Collection[PeerName]:
        """Replace all routes. Return the neighbours whose frames are accepted directly, whatever their `upstream`."""

    def set_flood_hops(self, source: PeerName, hops: Mapping[PeerName, Forwarder]) -> None:
        """Set the next hops for floods of `source`. The next `set_routes` may remove them."""


@runtime_checkable
class SparseTable(Protocol):
    """A forwarding table that serves the unlisted links of a sparse mesh (`mesh.listing`)."""

    def set_next_hop(self, peer: PeerRoute) -> bool:
        """Change the next hop of a peer that is in no flood tree of ours. Return False if that needs `set_routes`."""

    def take_relayed(self) -> Iterable[PeerName]:
        """Return the peers to which captured frames have had no link since the last call."""


@runtime_checkable
class KernelForwardingTable(ForwardingTable, Protocol):
    """A table in the kernel. It gets every flood tree in advance, and floods without the frame router."""

    def floods_to(self, source: PeerName, hop: PeerName) -> bool:
        """Return whether the kernel sends the floods of a source to this neighbour."""


@runtime_checkable
class UserSpaceForwardingTable(ForwardingTable, Protocol):
    """A table in user space. It reads a flood from a queue, after the kernel has served its next hops."""

    def clear_flood_hops(self, source: PeerName) -> None:
        """Leave the floods of `source` to the frame router."""
