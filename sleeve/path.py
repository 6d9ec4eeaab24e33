"""The interface between sleeve's control logic and its packet processing. Source: docs/protocol/sleeve.md.

`forwarder.py`, `link.py` and `pmtu.py` decide about peers, keys, addresses, the path MTU and oversize frames. A
`PacketPath` (`native.py` or `python_path.py`) packs frames into datagrams, encrypts and decrypts them, rejects replays
and owns the sockets. It reports everything except frames in transit through `ChannelEvents`.
"""

import socket
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from typing import Protocol

from mesh.base.interfaces import ConnectionParams
from mesh.base.names import NAME_SIZE, PeerName
from mesh.base.probing import Activity
from mesh.overlay.interfaces import BridgePort, ForwardingTable, FrameSink
from sleeve.link import Address

# The cipher that every peer supports: NaCl's secretbox, as in Weave Net.
SECRETBOX = "xsalsa20-poly1305"
AEGIS = "aegis-256"
# AEGIS with the path MTU of secretbox, which encrypts the datagrams that have no room for the longer tag.
AEGIS_OR_SECRETBOX = f"{AEGIS}+{SECRETBOX}"
# A datagram begins with its sender's name. Encryption adds a sequence number and an authentication tag.
PLAIN_OVERHEAD = NAME_SIZE
SEALED_OVERHEAD = NAME_SIZE + 8 + 16
AEGIS_OVERHEAD = NAME_SIZE + 8 + 32
# The overhead by cipher, whose name is empty without encryption.
OVERHEADS = {"": PLAIN_OVERHEAD, SECRETBOX: SEALED_OVERHEAD, AEGIS: AEGIS_OVERHEAD, AEGIS_OR_SECRETBOX: SEALED_OVERHEAD}
# Each frame follows the names of its source and destination peer, and its length.
FRAME_OVERHEAD = 2 * NAME_SIZE + 2


class DatagramError(Exception):
    """A malformed datagram, which is counted and ignored."""


class ForeignAddressError(DatagramError):
    """An unencrypted datagram from an address other than the peer's."""

    def __init__(self) -> None:
        super().__init__("frames under this peer's name, which has another address; dropped")


class ChannelEvents(Protocol):
    def on_special_frame(self, source: PeerName, destination: PeerName, frame: bytes, sender: Address) -> None:
        """A special frame arrived. With encryption it is authenticated; the peer names in it are unchecked.

        Only the first heartbeat from an address must be reported; see `PacketChannel.heartbeat_age`. The channel
        answers probes itself. A frame from ourselves to ourselves counts as special, since it is a looped probe.
        """

    def on_activity(self) -> None:
        """A frame other than a special one has passed since `PacketChannel.take_activity` last returned none."""

    def on_keepalive(self, number: int) -> None:
        """A datagram of one byte came from the peer's address. Calls share the rate limit of probes."""

    def on_datagram_too_big(self, path_mtu: int) -> None:
        """The kernel refused a datagram; `path_mtu` bytes of IP packet would have fit."""

    def on_malformed(self, error: DatagramError, sender: Address, number: int) -> None:
        """The `number`-th malformed datagram with our peer's name arrived. Calls are rate-limited."""

    def on_send_status(self, reason: str | None) -> None:
        """Sending fails for this reason, or works again (None). It is called once for each change."""


class PacketChannel(Protocol):
    """The packets of one link. Network errors are counted, not raised."""

    @property
    def encrypted(self) -> bool: ...

    @property
    def cipher(self) -> str:
        """The cipher of the datagrams; empty without encryption."""

    @property
    def overhead(self) -> int:
        """Bytes of a datagram that are not frames."""

    @property
    def counts(self) -> Mapping[str, int]: ...

    def read_count(self, name: str) -> int:
        """Return one counter of frames or datagrams, which is much cheaper than `counts`."""

    def listen(self) -> None:
        """Receive datagrams with the peer's name from now on, in place of an older channel."""

    def set_remote(self, remote: Address) -> None:
        """Send to this address from now on.

        The source is the connection's local address: a multihomed host must answer from the one that the peer knows.
        """

    def copy_ecn(self, copies: bool) -> None:
        """Set whether frames give their ECN field to the outer header. At first they do not."""

    def confine(self, addresses: Collection[bytes] | None) -> None:
        """See `mesh.overlay.datapath_selection.Confining`."""

    def set_limits(self, max_payload: int, mtu: int, fragments_pass: bool) -> None:
        """Set the path's limits: bytes of a datagram with several frames, and bytes of inner IP packet.

        `fragments_pass`: whether datagrams that the underlay fragments arrive.
        """

    def send(self, source: PeerName, destination: PeerName, frame: bytes, df: bool) -> None:
        """Queue a frame for the send path with DF, or the one without."""

    def send_alone(self, source: PeerName, destination: PeerName, frame: bytes, df: bool) -> None:
        """Send a frame at once, in a datagram of its own. That is Not-ECT, except for `sleeve.ecn.ECN_TESTS`."""

    def send_keepalive(self, number: int) -> None:
        """Send a datagram that has only this byte. Neither end counts it, and an error is the same as a loss."""

    def accept_new_key(self, key: bytes) -> None:
        """Begin rekeying: also accept datagrams that are encrypted with this session key."""

    def send_with_new_key(self) -> None:
        """Encrypt with the new key. The previous one is accepted until `forget_key`."""

    def forget_key(self) -> None:
        """Accept datagrams with the current key only."""

    def heartbeat_age(self) -> float:
        """Seconds since the last heartbeat from the address we send to; infinite if the link saw all heartbeats."""

    def take_activity(self) -> Activity:
        """Whether frames other than special ones were sent or received since the last call."""

    def count_event(self, name: str) -> None:
        """Increase a counter on behalf of the forwarder."""

    def close(self) -> None:
        """Forget the key; waiting frames are lost."""


class SleevePort(BridgePort, Protocol):
    """The bridge's TAP port."""

    def start(self, captured: Callable[[bytes], None], batch_done: Callable[[], None]) -> None:
        """Begin to read. `captured` gets each frame that the table does not cover; `batch_done` follows each batch."""

    def pause(self) -> None:
        """Stop reading, because the device was deleted."""

    def stop_capture(self) -> None:
        """Leave further frames in the device's queue, for the next router. Those that were read are still forwarded."""

    def resume(self) -> None:
        """Continue with a new device on the same descriptor."""

    def close(self) -> None:
        """Close the descriptor, which removes the device."""


class PacketPath(Protocol):
    """All channels, and the sockets that they share."""

    @property
    def name(self) -> str:
        """The name of this implementation, for status."""

    @property
    def counts(self) -> Counter[str]: ...

    @property
    def cipher(self) -> str:
        """The cipher to use instead of secretbox with peers that support it too; empty if there is none."""

    @property
    def table(self) -> ForwardingTable | None:
        """The table by which frames are forwarded without Python; None if Python decides about every frame."""

    def open_port(self, descriptor: int) -> SleevePort:
        """Wrap the descriptor of the TAP port. Close the port after the path."""

    def attach(self, sink: FrameSink) -> None:
        """Set the receiver of arriving frames."""

    def set_bridge_mtu(self, mtu: int) -> None:
        """Leave every arriving frame that exceeds this MTU to the receiver that `attach` sets."""

    def can_reach(self, host: str) -> bool:
        """Whether there is a socket for this address family."""

    def find_socket(self, host: str) -> socket.socket | None:
        """The socket of this address family. Only the path may send on it."""

    def send_datagram(self, datagram: bytes, destination: Address, ttl: int | None) -> None:
        """Send a datagram that belongs to no channel, like `sleeve.udp.send_with_ttl`."""

    def divert_datagrams(self, token: bytes, receiver: Callable[[bytes, Address], None]) -> None:
        """Pass the datagrams that begin with `token` in place of a peer's name to `receiver`, as they are."""

    def open_channel(self, params: ConnectionParams, events: ChannelEvents, cipher: str) -> PacketChannel:
        """Create the channel of a connection. It does not receive yet, and has no address to send to.

        Without a session key, a datagram is authenticated by its source address only. Other addresses may then send
        only this connection's heartbeat, by which a peer that moved is found again. `cipher` is the path's own if the
        peer supports it, or empty.
        """

    def flush(self) -> None:
        """Send all waiting frames."""

    def close(self) -> None:
        """Close the sockets."""
