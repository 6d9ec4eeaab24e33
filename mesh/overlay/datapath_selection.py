"""Chooses the data path of each connection, and fails over between data paths.

All data paths that both ends have run in parallel while a connection lasts. Each has a `Slot` in one of these states:

    state         entered when                                   carries the frames
    pending       `DataPath.prepare` returns a forwarder         if it is the first pending slot and none is established
    established   the forwarder reports a working link           if it is the first established slot
    on hold       it reports a fault; left when that ends        no
    failed        `prepare` raises, or the forwarder gives up    no; this state is final

A last resort (`PathTraits`), such as `tcp`, begins on hold, and carries the frames whenever it is released. The choice
is repeated after every event. If all slots are on hold or have failed, the connection ends, unless it is a spare.
Control messages number the slots that both ends have, always in the order `fastdp`, `sleeve`, `tcp`, as Weave Net 2.8
assumes. Source: docs/protocol/gossip.md, "Overlay control".
"""

import logging
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from mesh.base.interfaces import AttrValue, ConnectionEvents, ConnectionParams, HeartbeatSender, OverlayError, Sleeper
from mesh.base.names import UNKNOWN, PeerName, peer_label
from mesh.base.probing import Probed, Prober
from mesh.overlay.guests import Guests
from mesh.overlay.interfaces import DataPath, Forwarder, MtuNegotiation, PathTraits

OVERLAYS_FEATURE = "Overlays"
# The data path that a peer without that feature uses.
_LEGACY_OVERLAY = "sleeve"
PUNCHED_REASON = "NAT permits no TCP connection"
GUEST_REASON = "one end is a guest"
# Unlike Weave Net, we mark flooded unicast by this destination, where VXLAN has its outer TTL.
FLOODED = UNKNOWN
CONTROL_TAG = 7
LEGACY_TAGS = (1, 2, 3)
_MAX_FORWARDERS = 256


@runtime_checkable
class Standby(Protocol):
    """A forwarder that has work to do when it takes over from another."""

    def on_selected(self) -> None:
        """The forwarder carries the connection's frames from now on."""


@runtime_checkable
class Retrying(Protocol):
    """A forwarder that keeps sending heartbeats while it is on hold."""

    def relax_heartbeats(self, relaxed: bool) -> None:
        """Send those heartbeats less often, or as usual again."""


@runtime_checkable
class Confining(Protocol):
    """A forwarder that serves guests, and forwards some frames without the frame router."""

    def confine(self, addresses: Collection[bytes] | None) -> None:
        """Leave all frames to the frame router unless they are from these addresses of the peer. None lifts that."""


@dataclass(slots=True, eq=False, repr=False)
class Slot:
    """The state of one data path on one connection."""

    name: str
    traits: PathTraits
    forwarder: Forwarder | None
    established: bool = False
    on_hold: bool = False
    # Why the data path failed, for people.
    problem: str = ""

    @property
    def usable(self) -> bool:
        return self.forwarder is not None and not self.on_hold


def find_common_overlays(ours: Sequence[str], feature: str) -> list[str]:
    """Return the names that both ends announce, in our order. Raises OverlayError if there is none."""
    theirs = set(feature.split(" ")) - {""}
    common = [name for name in ours if name in theirs][:_MAX_FORWARDERS]
    if not common:
        raise OverlayError("no overlays in common with peer")
    return common


def choose_best(slots: Sequence[Slot]) -> int | None:
    """Return the index of the best usable slot: a last resort, else the first that is established, else the first."""
    usable = [index for index, slot in enumerate(slots) if slot.usable]
    return min(
        usable, key=lambda index: (not slots[index].traits.is_last_resort, not slots[index].established), default=None
    )


class _SlotEvents:
    """Receives a forwarder's events for its slot (`mesh.overlay.interfaces.ForwarderEvents`)."""

    def __init__(self, connection: DataPathConnection, index: int) -> None:
        self._connection = connection
        self._index = index
        self._slot = connection.slots[index]

    def on_established(self) -> None:
        if not self._connection.stopped and self._slot.forwarder is not None:
            self._slot.established = True
            self._connection.update_choice()
            self._connection.events.on_established()

    def on_failed(self, error: Exception) -> None:
        slot = self._slot
        if self._connection.stopped or slot.forwarder is None:
            return
        self._connection.log_event(f"{slot.name} {error}")
        forwarder, slot.forwarder = slot.forwarder, None
        slot.problem = str(error)
        forwarder.stop()
        self._connection.update_choice()

    def on_health_changed(self, health: bool) -> None:
        slot = self._slot
        if not self._connection.stopped and slot.on_hold == health:
            slot.on_hold = not health
            if not health and slot.forwarder is not None and not slot.traits.logs_faults:
                self._connection.log_event(f"{slot.name} {slot.forwarder.reason}")
            self._connection.update_choice()

    def send_control(self, tag: int, payload: bytes) -> None:
        """Send a private control message in the form that this peer understands."""
        if not self._connection.legacy:
            tag, payload = CONTROL_TAG, bytes((self._index, tag)) + payload
        if not self._connection.stopped:
            self._connection.events.send_control(tag, payload)


class DataPathConnection:
    """One connection's data paths (`mesh.base.interfaces.OverlayConnection`)."""

    def __init__(self, selection: DataPathSelection, params: ConnectionParams, events: ConnectionEvents) -> None:
        self._selection = selection
        self.events = events
        self.remote = params.remote
        self.label = peer_label(params.remote, params.remote_nickname)
        self.legacy = OVERLAYS_FEATURE not in params.features
        self.marks_floods = not params.is_weave_net
        self._punched = params.punched
        self.stopped = False
        # Whether the fallback may need this connection. While it is pending, it then outlasts the hold time.
        self.is_spare = False
        self.is_relaxed = False
        self._confirmed = False
        self._best: int | None = None
        self._logged_choice: str | None = None
        names = find_common_overlays(selection.names, params.features.get(OVERLAYS_FEATURE, _LEGACY_OVERLAY))
        paths = [selection.paths[name] for name in names]
        self.slots = [Slot(path.name, path.traits, None, on_hold=path.traits.is_last_resort) for path in paths]
        for index, path in enumerate(paths):
            try:
                if self._has_guest and not path.traits.serves_guests:
                    raise OverlayError(GUEST_REASON)
                self.slots[index].forwarder = path.prepare(params, _SlotEvents(self, index))
            except OverlayError as error:
                self.slots[index].problem = str(error)
                self.log_event(f"{path.name} {error}")
        self._best = choose_best(self.slots)
        if self._best is None:
            raise OverlayError(f"no working forwarders to {self.label}")
        if self._has_guest:
            self.apply_guests()

    @property
    def _has_guest(self) -> bool:
        return self._selection.is_guest or self.remote in self._selection.guests

    def apply_guests(self) -> None:
        """Confine the link, after one of its ends has become a guest, has ceased to be one, or has new addresses."""
        for index, slot in enumerate(self.slots):
            if isinstance(slot.forwarder, Confining):
                slot.forwarder.confine(self._selection.guests.get(self.remote))
            elif self._has_guest and not slot.traits.serves_guests:
                _SlotEvents(self, index).on_failed(OverlayError(GUEST_REASON))
        if not self._has_guest and any(slot.problem == GUEST_REASON for slot in self.slots):
            self.events.on_failed(OverlayError("reconnecting, since neither end is a guest any more"))

    @property
    def forwarder(self) -> Forwarder | None:
        """The data path in use, or None. It may refuse some frames."""
        return None if self._best is None else self.slots[self._best].forwarder

    @property
    def traits(self) -> PathTraits:
        """The traits of the data path in use."""
        return PathTraits() if self._best is None else self.slots[self._best].traits

    @property
    def has_udp_path(self) -> bool:
        """Whether a data path other than a last resort is established and not on hold."""
        return any(slot.usable and slot.established for slot in self.slots if not slot.traits.is_last_resort)

    # --- calls from the mesh ---

    def confirm(self) -> None:
        if self.stopped:
            return
        self._confirmed = True
        self._selection.register(self)
        for forwarder in self._list_forwarders():
            forwarder.confirm()

    def on_control_message(self, tag: int, payload: bytes) -> None:
        if self.stopped or not self._confirmed:
            return
        if self.legacy:
            if tag in LEGACY_TAGS and self.slots[0].forwarder is not None:
                self.slots[0].forwarder.on_control_message(tag, payload)
            return
        # Malformed control messages are ignored.
        if tag != CONTROL_TAG or len(payload) < 2 or payload[0] >= len(self.slots):
            return
        forwarder = self.slots[payload[0]].forwarder
        if forwarder is not None:
            forwarder.on_control_message(payload[1], payload[2:])

    def accept_new_key(self, key: bytes) -> None:
        for forwarder in self._list_forwarders():
            forwarder.accept_new_key(key)

    def send_with_new_key(self) -> None:
        for forwarder in self._list_forwarders():
            forwarder.send_with_new_key()

    def count_encrypted_packets(self) -> int:
        return max((forwarder.count_encrypted_packets() for forwarder in self._list_forwarders()), default=0)

    def list_probers(self) -> Sequence[Prober]:
        probed = (forwarder for forwarder in self._list_forwarders() if isinstance(forwarder, Probed))
        return [prober for forwarder in probed for prober in forwarder.list_probers()]

    def relax_heartbeats(self, relaxed: bool) -> None:
        self.is_relaxed = relaxed
        for forwarder in self._list_forwarders():
            if isinstance(forwarder, Retrying):
                forwarder.relax_heartbeats(relaxed)

    def set_slow_heartbeats(self, slow: bool) -> None:
        for forwarder in self._list_forwarders():
            if isinstance(forwarder, HeartbeatSender):
                forwarder.set_slow_heartbeats(slow)

    def set_asleep(self, asleep: bool) -> None:
        for forwarder in self._list_forwarders():
            if isinstance(forwarder, Sleeper):
                forwarder.set_asleep(asleep)

    def _list_forwarders(self) -> Iterator[Forwarder]:
        return (slot.forwarder for slot in self.slots if slot.forwarder is not None)

    def stop(self) -> None:
        if self.stopped:
            return
        self.stopped = True
        self._selection.unregister(self)
        for slot in self.slots:
            if slot.forwarder is not None:
                slot.forwarder.stop()
                slot.forwarder = None

    def attrs(self) -> Mapping[str, AttrValue]:
        forwarder = self.forwarder
        attrs = {"name": "none"} if forwarder is None else dict(forwarder.attrs())
        reason = self._explain_choice()
        return {**attrs, "reason": reason} if reason else attrs

    def _explain_choice(self) -> str:
        """Return why our most preferred data path does not carry this connection's frames, or "" if it does."""
        if self.traits.reason_for_use:
            return self.traits.reason_for_use
        if self._punched:
            return f"hole-punched: {PUNCHED_REASON}"
        if self._selection.unavailable_reason:
            return self._selection.unavailable_reason
        preferred = self._selection.names[0]
        slot = next((slot for slot in self.slots if slot.name == preferred), None)
        if slot is None:
            return f"the peer does not speak {preferred}"
        if slot.forwarder is self.forwarder and slot.forwarder is not None:
            return ""
        reason = slot.problem if slot.forwarder is None else slot.forwarder.reason
        return f"no {preferred}: {reason}" if reason else ""

    # --- calls from slots ---

    def update_choice(self) -> None:
        best = choose_best(self.slots)
        if best is None:
            self._best = None
            self._selection.on_changed(self.remote)
            # Routes may use an established connection, which would lose their frames.
            if not self.is_spare or any(slot.established for slot in self.slots):
                self.events.on_failed(OverlayError(f"no working forwarders to {self.label}"))
            return
        slot = self.slots[best]
        if best != self._best:
            self._best = best
            self._selection.on_changed(self.remote)
            if isinstance(slot.forwarder, Standby):
                slot.forwarder.on_selected()
        if slot.established and slot.name != self._logged_choice:
            self._logged_choice = slot.name
            self.log_event(f"using {slot.name}")

    def log_event(self, text: str) -> None:
        self._selection.log.info("overlay_switch ->[%s] %s", self.label, text)

    # --- calls from the frame router ---

    def send(
        self, source: PeerName, destination: PeerName, frame: bytes, broadcast: bool, *, skip_preferred: bool = False
    ) -> None:
        """Send a frame over the chosen data path, or over the next one that accepts it."""
        if self._best is None:
            return
        for slot in self.slots[max(self._best, skip_preferred) :]:
            if slot.forwarder is not None and slot.forwarder.accepts(source, destination):
                marked = broadcast and self.marks_floods and not frame[0] & 1 and not slot.traits.has_flood_mark
                slot.forwarder.send(source, FLOODED if marked else destination, frame, broadcast)
                return


class DataPathSelection:
    """The data paths of all connections (`mesh.base.interfaces.Overlay`). `paths` is in order of preference.

    `unavailable_reason` names a preferred data path that this host cannot run, and gives the reason.
    """

    def __init__(
        self,
        paths: Sequence[DataPath],
        *,
        log: logging.Logger,
        peer_gone: Callable[[PeerName], None],
        unavailable_reason: str = "",
    ) -> None:
        self.log = log
        self.paths = {path.name: path for path in paths}
        self.names = list(self.paths)
        self.on_peer_removed = peer_gone
        self.unavailable_reason = unavailable_reason
        self._connections: dict[PeerName, DataPathConnection] = {}
        self.mtu_negotiation: MtuNegotiation | None = None
        # The other peers that are guests, and whether this one is.
        self.guests: Guests = {}
        self.is_guest = False
        # Called when frames may have to take another route; with a peer, if only the link to that has changed.
        self.on_changed: Callable[[PeerName | None], None] = lambda peer: None

    def features(self) -> Mapping[str, str]:
        features = {OVERLAYS_FEATURE: " ".join(self.paths)}
        for path in self.paths.values():
            features.update(path.features())
        if self.mtu_negotiation is not None:
            features.update(self.mtu_negotiation.features())
        return features

    def prepare_connection(self, params: ConnectionParams, events: ConnectionEvents) -> DataPathConnection:
        if self.mtu_negotiation is not None:
            self.mtu_negotiation.check_peer(params.features, params.remote_address[0])
        return DataPathConnection(self, params, events)

    def set_guests(self, guests: Guests, *, is_guest: bool) -> None:
        self.guests, self.is_guest = guests, is_guest
        for connection in list(self._connections.values()):
            connection.apply_guests()

    def on_routes_changed(self) -> None:
        self.on_changed(None)

    def diagnostics(self) -> Mapping[str, object]:
        """Return the report's `OverlayDiagnostics`. Only its keys remain from Weave Net; see `DataPath.report`."""
        return dict.fromkeys(name for name, path in self.paths.items() if not path.traits.is_last_resort)

    def register(self, connection: DataPathConnection) -> None:
        """Add a confirmed connection. It replaces an older one to the same peer, which is about to end."""
        self._connections[connection.remote] = connection
        self.on_changed(connection.remote)

    def unregister(self, connection: DataPathConnection) -> None:
        if self._connections.get(connection.remote) is connection:
            del self._connections[connection.remote]
            self.on_changed(connection.remote)

    def find_connection(self, hop: PeerName) -> DataPathConnection | None:
        return self._connections.get(hop)

    def marks_floods(self, neighbour: PeerName) -> bool:
        connection = self._connections.get(neighbour)
        return connection is not None and connection.marks_floods
