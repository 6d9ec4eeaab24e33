"""Interfaces between frame router, data paths (sleeve, fastdp), routes and local bridge.

The data path selection asks each data path for a forwarder for a connection. Data paths pass frames to the frame
router. The frame router asks the topology for the next hop, and a forwarder to send.
Source: docs/protocol/sleeve.md, "Forwarding"; docs/protocol/gossip.md, "Overlay control".
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol, runtime_checkable

from mesh.base.interfaces import AttrValue, ConnectionParams
from mesh.base.names import PeerName


class Topology(Protocol):
    """The mesh's topology as forwarding uses it. All methods are dictionary look-ups, since they run for each frame."""

    @property
    def ourself(self) -> PeerName: ...

    def knows(self, name: PeerName) -> bool:
        """Whether the peer is in the topology (frames of unknown peers are dropped)."""

    def unicast(self, destination: PeerName) -> PeerName | None:
        """Next hop to a peer over links established on both sides; None if there is no route."""

    def names(self) -> Iterable[PeerName]:
        """All known peers, ourself included."""

    def broadcast(self, source: PeerName) -> Sequence[PeerName]:
        """Our next hops in the broadcast tree of `source`."""

    def upstream(self, source: PeerName) -> PeerName | None:
        """Our parent in the broadcast tree of `source`; None if there is none."""

    def nickname(self, name: PeerName) -> str:
        """For log lines and status; empty if unknown."""

    def short_id(self, name: PeerName) -> int | None:
        """The peer's short id, None if it has none."""


class ForwarderEvents(Protocol):
    """A forwarder's reports. They may come at any time, also after `stop`."""

    def established(self) -> None: ...

    def failed(self, error: Exception) -> None:
        """The forwarder has failed for good on this connection."""

    def healthy(self, health: bool) -> None:
        """False suspends the forwarder, True resumes it."""

    def send_control(self, tag: int, payload: bytes) -> None:
        """Send the private control message `tag` to the peer's forwarder of the same data path."""


class LinkTraffic(NamedTuple):
    """The traffic of a link since it began. Packets are those of the underlay; one may carry several frames."""

    bytes_in: int = 0
    bytes_out: int = 0
    packets_in: int = 0
    packets_out: int = 0
    frames_in: int = 0
    frames_out: int = 0

    def plus(self, other: "LinkTraffic") -> "LinkTraffic":
        return LinkTraffic(*map(sum, zip(self, other, strict=True)))


class Forwarder(Protocol):
    """One data path on one connection."""

    @property
    def peer(self) -> PeerName: ...

    @property
    def cipher(self) -> str:
        """The name of the link's encryption, for people; empty if it has none."""

    def read_traffic(self) -> LinkTraffic: ...
    def confirm(self) -> None: ...

    def control_message(self, tag: int, payload: bytes) -> None:
        """A private control message from the peer's forwarder. The payload is unchecked; unknown tags are ignored."""

    def new_key(self, key: bytes) -> None:
        """What arrives may be sealed by this key from now on (`mesh.base.interfaces.OverlayConnection`)."""

    def use_key(self) -> None:
        """Seal by the new key."""

    def sealed(self) -> int:
        """How many packets of both directions have the present key."""

    def stop(self) -> None: ...

    def accepts(self, source: PeerName, destination: PeerName) -> bool:
        """Whether a frame between these two peers can be carried (fastdp needs short ids)."""

    def send(self, source: PeerName, destination: PeerName, frame: bytes, broadcast: bool) -> None:
        """Carry a frame captured at `source`, or a `Run`, on its way to `destination` over this link. Never raises."""

    def attrs(self) -> Mapping[str, AttrValue]:
        """`name`, `mtu`, `encrypted` only when True; further keys may follow."""

    @property
    def reason(self) -> str:
        """Why the forwarder carries no frames, for people; empty if it may carry them."""


class PeerRoute(NamedTuple):
    """A peer's entry in a forwarding table.

    `forwarder` leads to the next hop; with None, Python decides. `upstream` is the only neighbour from which frames
    that the peer captured are accepted (reverse path forwarding).
    """

    name: PeerName
    forwarder: Forwarder | None
    upstream: PeerName | None


class DataPath(Protocol):
    """A way to carry frames between neighbours, such as `sleeve` or `fastdp`."""

    @property
    def name(self) -> str:
        """The name under which the handshake feature `Overlays` announces this data path."""

    @property
    def table(self) -> "ForwardingTable | None":
        """The table by which the data path forwards without Python, if any. See also `KernelForwardingTable`."""

    @property
    def revision(self) -> object:
        """A value that compares unequal to its predecessor when a link's `attrs` or `reason` may have changed."""

    def features(self) -> Mapping[str, str]:
        """Return further features to announce in the handshake."""

    def attach(self, sink: "KernelSink") -> None:
        """Set the receiver of arriving frames, and start. Called once, before the first `prepare`."""

    def prepare(self, params: ConnectionParams, events: ForwarderEvents) -> Forwarder:
        """Return a forwarder for a connection. It sends nothing before `confirm`. Raises OverlayError."""

    def links(self) -> Sequence[Forwarder]:
        """Return the forwarders that are confirmed and not stopped."""

    def report(self) -> Mapping[str, object]:
        """Return the data path's sections of the report's `Router`, by key."""

    def set_passwords(self, passwords: Sequence[bytes]) -> None:
        """Accept these mesh passwords from now on. Session keys arrive through the forwarders instead."""

    def drop_peer(self, name: PeerName) -> None:
        """Release whatever outlives the connection to a peer, because the peer was removed from the mesh."""

    def close(self) -> None:
        """Close sockets and cancel timers. Forwarders are stopped by their connections."""


class FrameSink(Protocol):
    """The frame router, as data paths and the TAP port use it."""

    def captured(self, frame: bytes) -> None:
        """A frame, or a `Run`, came from the local bridge."""

    def received(self, source: PeerName, destination: PeerName, frame: bytes, by: PeerName | None = None) -> None:
        """A frame, or a `Run`, came from a link. It was captured at `source` and is addressed to `destination`.

        `by`: the neighbour that sent it; None if the frame needs no reverse path check, since the kernel has made that
        check or this router has made the frame.
        """


class KernelSink(FrameSink, Protocol):
    """The frame router, as the kernel's data path uses it."""

    def learned(self, mac: bytes, peer: PeerName) -> None:
        """The kernel saw a new source address at a peer, or at ourselves."""

    def rewrite_tables(self) -> None:
        """Write the routes again soon, since the kernel's table would decide differently now."""

    def forget(self, peer: PeerName) -> None:
        """The kernel forwards a peer's frames alone from now on, and reports no addresses behind it."""

    def flooded(self, source: PeerName, frame: bytes, *, served: bool) -> None:
        """A frame of `source` is on the bridge and must be flooded on; `served`: the kernel's links have got it."""


class Bridge(Protocol):
    """The local bridge, as the frame router uses it: the TAP port."""

    def inject(self, frame: bytes) -> None:
        """Put a frame, or a `Run`, on the bridge.

        Never raises or blocks: if the queue is full, the frame is dropped and counted.
        """


class ForwardingTable(Protocol):
    """A table by which the kernel or C code forwards frames. Frames that it does not cover come to Python."""

    def address(self, mac: bytes, owner: PeerName | None) -> None:
        """The peer behind an address, which may be ourselves; None: forget the address."""

    def seen(self, mac: bytes) -> float:
        """When a frame from this address was last forwarded, in the clock's seconds; 0 for never."""

    def routes(self, peers: Sequence[PeerRoute]) -> Collection[PeerName]:
        """Replace the entries of all known peers.

        Returns the neighbours whose frames the table goes on accepting directly, whatever their `upstream`.
        """

    def flood(self, source: PeerName, hops: Mapping[PeerName, Forwarder]) -> None:
        """Set the next hops for floods of `source`. The next `routes` may remove them."""


@runtime_checkable
class KernelForwardingTable(ForwardingTable, Protocol):
    """The table of the kernel's data path."""

    def serves(self, source: PeerName, hop: PeerName) -> bool:
        """Whether the kernel sends the floods of a source to this neighbour."""
