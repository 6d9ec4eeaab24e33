"""Simulated hosts with the product's data path selection, `tcp` data path and fallback, over a model of sleeve."""

from collections import Counter
from functools import partial

from mesh.base.names import PeerName
from mesh.base.probing import Activity
from mesh.overlay.datapath_selection import DataPathSelection
from mesh.overlay.forwarding import FrameRouter
from mesh.overlay.interfaces import PathTraits
from mesh.overlay.tcp_fallback import TcpFallback
from mesh.overlay.tcp_path import TcpDataPath, has_room
from tests.mesh.hosts import BROADCAST, SuspendableNode, mac_of
from tests.mesh.sim import Network

_HEARTBEAT_S, _HOLD_S = 0.5, 60.0


class UdpLink:
    """A forwarder and its prober. Its datagrams pass as the network allows."""

    name, can_probe, min_frames, reason = "sleeve", True, 1, ""

    def __init__(self, host, peer, events):
        self._host, self.peer, self._events = host, peer, events
        self._network = host.network
        self._established = self._held = self._stopped = self._sent = False
        self._received, self._probe_events = 0, None
        self._received_at = self._network.clock.now()

    def _passes_both_ways(self):
        ends = self._host.number, self.peer
        return self._network.passes_datagrams(*ends) and self._network.passes_datagrams(*ends[::-1])

    def confirm(self):
        self._host.udp_links[self.peer] = self
        self._network.clock.call_later(0.05, self._exchange_heartbeats)

    def _exchange_heartbeats(self):
        if self._stopped:
            return
        clock = self._network.clock
        clock.call_later(_HEARTBEAT_S, self._exchange_heartbeats)
        if self._passes_both_ways():
            self._received_at = clock.now()
        if self._held != (clock.now() - self._received_at > _HOLD_S):
            self._held = not self._held
            self._events.on_health_changed(not self._held)
        ends = self._host.number, self.peer
        if not self._established and all(self._network.carries_heartbeats(*way) for way in (ends, ends[::-1])):
            self._established = True
            self._events.on_established()

    def stop(self):
        self._stopped = True

    def accepts(self, source, destination):
        return True

    def send(self, source, destination, frame, broadcast):
        self._count_frames(sent=True)
        if self._network.passes_datagrams(self._host.number, self.peer):
            self._network.clock.call_later(0.01, partial(self._arrive, source, destination, frame))

    def _arrive(self, source, destination, frame):
        other = self._network.nodes.get(self.peer)
        if other is not None and self._host.number in other.udp_links:
            other.udp_links[self._host.number]._count_frames(received=1)
            other.frames.on_received(source, destination, frame, self._host.number)

    def _count_frames(self, *, sent=False, received=0):
        self._sent, self._received = self._sent or sent, self._received + received
        if self._probe_events is not None:
            self._probe_events.on_activity()

    def attrs(self):
        return {"name": "sleeve"}

    def count_encrypted_packets(self):
        return 0

    # --- the prober ---

    def list_probers(self):
        return [self]

    @property
    def works(self):
        return self._established and not self._held

    def attach(self, events):
        self._probe_events = events

    def take_activity(self):
        activity, self._sent, self._received = Activity(self._sent, self._received), False, 0
        return activity

    def send_probe(self, serial, purpose):
        if self._passes_both_ways():
            self._network.clock.call_later(0.02, partial(self._probe_events.on_reply, self, serial))

    def send_receipt(self):
        pass


class SiteHost(SuspendableNode):
    """A router with one container. It is also its own model of sleeve, its streams and its bridge."""

    name = "sleeve"
    traits = PathTraits()
    has_fallback = True

    def __init__(self, network, number, uid, **changes):
        super().__init__(network, number, uid, **changes)
        self.udp_links, self.delivered = {}, Counter()
        self.tcp = TcpDataPath(self)
        paths = [self, self.tcp] if self.has_fallback else [self]
        selection = DataPathSelection(paths, log=network.log, peer_gone=lambda name: None)
        self.router.attach_overlay(selection)
        self.frames = FrameRouter(
            self.router, self, selection.find_connection, clock=network.clock.now, log=network.log,
            marks_floods=selection.marks_floods,
        )  # fmt: skip
        self.frames.on_mac_learned(mac_of(number), PeerName(number))
        self.tcp.attach(self.frames)
        if self.has_fallback:
            TcpFallback(self.router, self.tcp, self.timers)

    def features(self):
        return {}

    def prepare(self, params, events):
        return UdpLink(self, params.remote, events)

    def has_room(self, peer):
        return has_room(self.router.connections.get(peer))

    def prepare_for_frames(self, peer):
        pass

    def inject(self, frame):
        self.delivered[frame] += 1


class OlderHost(SiteHost):
    has_fallback = False


class Sites(Network):
    """Hosts that all dial the first. `older` ones lack the data path `tcp`."""

    def __init__(self, size, seed=1, *, older=(), **changes):
        super().__init__(seed)
        self._serial = 0
        for number in range(1, size + 1):
            host = self.add_as(OlderHost if number in older else SiteHost, number, **changes)
            host.connect([self.nodes[1]] * (number > 1))

    def block_udp(self, ones, others):
        self.udp_drops |= {pair for one in ones for other in others for pair in ((one, other), (other, one))}

    def list_tcp_links(self):
        """The links that are active at either end."""
        links = ((number, link) for number, host in self.nodes.items() for link in host.tcp.links())
        return {tuple(sorted((number, link.peer))) for number, link in links if link.active}

    def exchange_frames(self):
        """Let each host broadcast a frame. Return whether each arrived everywhere; none may arrive twice."""
        self._serial += 1
        frames = {number: BROADCAST + mac_of(number) + self._serial.to_bytes(48) for number in self.nodes}
        for number, frame in frames.items():
            self.nodes[number].frames.on_captured(frame)
        self.clock.run(0.1)
        counts = [host.delivered[frames[n]] for host in self.nodes.values() for n in frames if n != host.number]
        assert max(counts) <= 1
        return min(counts) == 1

    def await_frames(self, seconds):
        """Return whether frames pass between all hosts within this time."""
        return any(self.exchange_frames() for _ in range(round(seconds * 10)))

    def keep_frames(self, seconds):
        """Return whether no frame is lost for this time."""
        return all(self.exchange_frames() for _ in range(round(seconds * 10)))
