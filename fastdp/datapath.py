"""The data path `fastdp` with eBPF programs: the control plane of fastdp.bpf.c.

The kernel forwards frames by its maps. This module creates a forwarder for each connection, handles the kernel's
upcalls, and reads the MAC addresses that the kernel has learned. Source: docs/protocol/vxlan.md.
"""

import asyncio
import logging
import os
import sys
import time
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from math import inf

from fastdp import maps
from fastdp.codec import parse_probe_reply, parse_probe_serial, split_vni
from fastdp.esp import UDP_FEATURE
from fastdp.esp_rules import count_cleartext_drops
from fastdp.esp_session import Associations, EspSession, IpsecError, TrafficSelector
from fastdp.forwarder import BATCH_FRAMES, MAX_FRAME_BYTES, PER_PEER_FEATURE, FastForwarder, VxlanDataPath, is_weave_py
from fastdp.ipsec import EncryptionPlan, Ipsec
from fastdp.kernel import AttachedPrograms
from fastdp.maps import KernelPathKind, KernelRoute, LinkCounters, UpcallReason, format_host, pack_host
from fastdp.probes import KernelProbes
from fastdp.table import KernelTable
from fastdp.timing import TIMING
from fastdp.underlay import UnderlayLinks, UnderlayOptions
from mesh.base.interfaces import ConnectionParams, OverlayError
from mesh.base.names import PeerName
from mesh.base.probing import MAX_FLOOD_PROBED_LINKS, parse_looped_probe
from mesh.base.timers import until_aligned_tick
from mesh.overlay.bridge_mtu import MIN_MTU
from mesh.overlay.frames import ETHERNET_HEADER
from mesh.overlay.interfaces import Forwarder, ForwarderEvents, ForwardingTopology, KernelSink

# One reading of the kernel's traffic counters serves all links for this long.
_TRAFFIC_AGE_S = 0.02


def load_links_class(options: UnderlayOptions) -> type[UnderlayLinks]:
    """Return the class that manages the links' entries. Only a router that routes directly imports that feature."""
    if not options.routes_directly:
        return UnderlayLinks
    from fastdp.direct.links import DirectLinks

    return DirectLinks


class EbpfDataPath(VxlanDataPath):
    """All links that the eBPF programs serve (`mesh.overlay.interfaces.DataPath`)."""

    has_link_mtus = True

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        topology: ForwardingTopology,
        kernel: AttachedPrograms,
        *,
        port: int,
        mtu: int,
        encryption: EncryptionPlan,
        underlay: UnderlayOptions,
        log: logging.Logger,
    ) -> None:
        super().__init__(loop, topology.ourself, port, mtu, log)
        self.kernel = kernel
        kernel.maps["bridge_mtu"].set(maps.KEY.pack(0), maps.KEY.pack(mtu))
        self._lost_events = 0
        # The links' traffic counters as last read, when they were read, and when they last showed new frames.
        self._traffic: list[bytes] = []
        self._traffic_read_at = self._frames_seen_at = -inf
        self._counted_links = 0
        self._links_by_index: dict[int, set[FastForwarder]] = {}
        # All counters, and the turn of the event loop in which they were read.
        self._counters, self._counters_read_at = b"", -inf
        self._cleartext_drops: Mapping[str, int] = {}
        self._encryption = encryption
        if encryption.required:
            kernel.offload.clear_links()
        links_class = load_links_class(underlay)
        self.underlay = links_class(loop, kernel.offload, underlay, self.ourself, self.short_id, mtu, log)
        self._ipsec: Ipsec | None = None
        self._ipsec_problem = encryption.problem
        # The associations of each encrypted link, as of the last report.
        self._associations: Mapping[FastForwarder, Associations] = {}
        self._recreated_ports: set[int] = set()
        if encryption.required and not encryption.problem:
            try:
                self._create_ipsec().start(self._list_served_hosts(), kernel.ports)
            except IpsecError as error:
                self._give_up_ipsec(error)
        self.table: KernelTable = KernelTable(
            kernel.maps,
            topology,
            _resolve_link,
            clock=loop.time,
            later=loop.call_later,
            may_inherit=self._may_inherit,
        )
        self.table.write_config(kernel.sleeve_ifindex, kernel.control_ifindex, kernel.vxlan_ifindex)
        self._probes = KernelProbes(loop, self.ourself, kernel, self.table, self._links, mtu)

    def _create_ipsec(self) -> Ipsec:
        self._ipsec = Ipsec(
            self.kernel_thread.call_later, self.log, self._needs_associations, self._encryption.lifetime
        )
        return self._ipsec

    def _list_served_hosts(self) -> list[str]:
        return [format_host(address) for address in self.kernel.maps["sources"].list_keys()]

    def _give_up_ipsec(self, error: Exception) -> None:
        self.log.warning("encrypted links are carried over sleeve only: %s", error)
        self._ipsec, self._ipsec_problem = None, str(error)

    def _needs_associations(self, remote: str) -> bool:
        """Return whether an ended link's keys stay: the kernel serves the host, and no unencrypted link followed."""
        address = pack_host(remote)
        is_unencrypted = any(link.esp is None and link.route.next_hop == address for link in self.links())
        return self.table.is_admitted(address) and not is_unencrypted

    def _may_inherit(self, next_hop: bytes) -> bool:
        """Return whether the previous router's entries for a host may stay: they must not bypass encryption."""
        remote = format_host(next_hop)
        return (self._ipsec is not None and self._ipsec.protects(remote)) or self._allows_cleartext(remote)

    def _allows_cleartext(self, remote: str) -> bool:
        return not self._encryption.required or self._encryption.is_trusted(remote)

    # --- the interface of a data path ---

    def features(self) -> Mapping[str, str]:
        return {**super().features(), **self.underlay.features()}

    def attach(self, sink: KernelSink) -> None:
        self.sink = sink
        self.loop.add_reader(self.kernel.control_fd, self.read_upcalls)
        self._lost_events = self.kernel.read_counts()["event-lost"]
        self.table.on_outdated, self.table.on_relearned = sink.rewrite_tables, sink.on_mac_learned
        sink.set_kernel_readers(self._read_learned_macs, self._read_announcement_time)
        self.table.on_owner_changed = self.kernel.offload.invalidate_flows
        # The kernel reports an address only once, and may have reported it to the previous router.
        self._learn_map("locals")
        self._poll_kernel()
        self._probes.run_round()

    def prepare(self, params: ConnectionParams, events: ForwarderEvents) -> FastForwarder:
        local, remote = params.local_address[0], params.remote_address[0]
        if ":" in remote and not is_weave_py(params):
            raise OverlayError("the underlay is IPv6")
        if params.session_key is not None and self._ipsec is None:
            raise OverlayError(f"encrypted without ESP: {self._ipsec_problem or 'this host has encryption turned off'}")
        if self.mtu > maps.MAX_MTU:
            raise OverlayError(f"the MTU {self.mtu} exceeds {maps.MAX_MTU}, the most that eBPF carries")
        if len(self._links) >= maps.MAX_LINKS - 1:
            raise OverlayError(f"{maps.MAX_LINKS - 1} links are carried by the kernel already")
        try:
            per_peer = params.features.get(PER_PEER_FEATURE) == "1"
            route = KernelRoute(KernelPathKind.FAST, pack_host(remote), pack_host(local), per_peer=per_peer)
            return FastForwarder(self, params, events, route, self._create_session(params))
        except (OSError, ValueError) as error:
            raise OverlayError(str(error)) from error

    def _create_session(self, params: ConnectionParams) -> EspSession | None:
        """Return the encryption of a connection, or None if it is unencrypted."""
        if self._ipsec is None or (key := params.session_key) is None:
            return None
        selector = TrafficSelector(params.local_address[0], params.remote_address[0], self.choose_port(params))
        supports_udp = params.features.get(UDP_FEATURE) == "1"
        return EspSession(self._ipsec, selector, key, key, self.ourself, params.remote, supports_udp)

    async def prepare_report(self) -> None:
        """Read the counters of the associations, and of the rules that drop cleartext."""
        from fastdp.diagnostics import read_associations

        if self._ipsec is not None:
            self._associations = await self.kernel_thread.run(partial(read_associations, self.links()))
            self._cleartext_drops = await asyncio.to_thread(count_cleartext_drops)

    def report(self, *, lists: bool = False) -> Mapping[str, object]:
        from fastdp.diagnostics import describe_path, describe_programs, describe_tables

        section = describe_path(self, "programs", "", self.kernel.ports, self.kernel.adopted, self._associations)
        describe_programs(section, self, self.kernel, self._cleartext_drops)
        if lists:
            describe_tables(section, self, self.kernel, self.table)
        section["DirectRouting"] = self.underlay.describe_links() or None
        if section["DirectRouting"] and (forged := self.kernel.offload.read_counts()["forged"]):
            section["Drops"] = {**section["Drops"], "routed-by-host": forged}
        section["Limits"] = list(self.underlay.programs.limits) or None
        return {"Fastdp": section, "ESPProblem": self._ipsec_problem}

    def set_passwords(self, passwords: Sequence[bytes], holders: Collection[PeerName], *, encrypts: bool) -> None:
        if encrypts and not self._encryption.required:
            self.underlay.stop_cleartext()
            # Unencrypted links continue until the mesh replaces their connections.
            self._encryption = self._encryption._replace(required=True)
            ipsec, served = self._create_ipsec(), self._list_served_hosts()
            self.kernel_thread.call(
                lambda: ipsec.start(served, self.kernel.ports, check=True), on_error=self._give_up_ipsec
            )
        self._probes.set_passwords(passwords, holders)

    def set_mtu(self, mtu: int) -> None:
        super().set_mtu(mtu)
        self.underlay.mtu = mtu
        self.kernel.maps["bridge_mtu"].set(maps.KEY.pack(0), maps.KEY.pack(mtu))

    def drop_peer(self, name: PeerName) -> None:
        self.underlay.drop_lingering()
        self.table.retention.revoke(name)
        self.table.on_outdated()

    def expel_peer(self, name: PeerName) -> None:
        addresses = self.table.expel_peer(name)
        if self._ipsec is not None:
            self.kernel_thread.call(partial(self._ipsec.expel_peer, name, set(map(format_host, addresses))))

    def restore_rules(self) -> None:
        """Have the rules of encrypted links checked now, since ESP in UDP does not arrive without them."""
        if self._ipsec is not None:
            self.kernel_thread.call(self._ipsec.restore_rules)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self.loop.remove_reader(self.kernel.control_fd)
        self.kernel_thread.close()
        self._probes.stop()
        self.underlay.close()
        self.kernel.close()

    def list_hosts(self) -> list[str]:
        return list(map(format_host, self.table.list_admitted()))

    def list_ports(self) -> list[int]:
        return self.kernel.ports

    # --- calls from forwarders ---

    def short_id(self, name: PeerName) -> int | None:
        return self.table.short_id(name)

    def is_port_open(self, port: int) -> bool:
        return bool(self.kernel.get_device(port))

    def serves(self, forwarder: FastForwarder) -> bool:
        return self.is_port_open(forwarder.port) and self.table.is_admitted(forwarder.route.next_hop)

    def open_port(self, port: int) -> None:
        if (ipsec := self._ipsec) is not None:
            ipsec.protect_port(port)
        self.kernel.ensure_device(port)

    def register(self, forwarder: FastForwarder) -> int:
        forwarder.route = forwarder.route._replace(device=self.kernel.get_device(forwarder.port))
        self._links[forwarder.peer] = forwarder
        self.underlay.add_link(forwarder)
        index = self.table.admit_source(forwarder.route.next_hop, forwarder.peer)
        if index >= self._counted_links:
            self._counted_links, self._counters_read_at = index + 1, -inf
        self._links_by_index.setdefault(index, set()).add(forwarder)
        return index

    def unregister(self, forwarder: FastForwarder) -> None:
        if self._links.get(forwarder.peer) is forwarder:
            del self._links[forwarder.peer]
        self.underlay.remove_link(forwarder, linger=self._allows_cleartext(format_host(forwarder.route.next_hop)))
        self._links_by_index[forwarder.route.link].discard(forwarder)
        self.table.release_source(forwarder.route.next_hop)

    def send_by_device(self, route: KernelRoute, vni: int, probe: bytes, priority: int) -> bool:
        return self.kernel.send_probe(maps.pack_probe_order(route, vni, probe, priority))

    def read_link_counters(self, index: int) -> LinkCounters:
        # A report asks for every link, and each reading copies the counters of all links and CPUs.
        if self._counters_read_at != (now := self.loop.time()):
            self._counters, self._counters_read_at = self.kernel.read_totals(self._counted_links), now
        return LinkCounters.unpack(self._counters, index)

    def set_link_mtu(self, index: int, mtu: int) -> None:
        self.kernel.maps["link_mtus"].set(maps.KEY.pack(index), maps.KEY.pack(mtu if mtu < self.mtu else 0))

    def read_last_reply(self, peer: PeerName) -> maps.RecordedReply | None:
        if (short_id := self.short_id(peer)) is None:
            return None
        return maps.RecordedReply.unpack(self.kernel.maps["replies"].get(maps.KEY.pack(short_id)))

    def poll_frames(self, forwarder: FastForwarder) -> None:
        if self.loop.time() - self._traffic_read_at > _TRAFFIC_AGE_S:
            self._count_frames()

    # --- frames and events from the kernel ---

    def _count_frames(self) -> None:
        """Pass the new frames of all links to their probers. While all are idle, it only reads the counters."""
        self._traffic_read_at = self.loop.time()
        if not self._links:
            return
        with_floods = len(self._links) <= MAX_FLOOD_PROBED_LINKS
        traffic = self.kernel.read_traffic(self._counted_links, with_floods=with_floods)
        if traffic == self._traffic:
            return
        previous, self._traffic = self._traffic, traffic
        new_frames = maps.count_new_frames(previous, traffic)
        # The second half of the counters are those of floods.
        unicast = maps.count_new_frames(previous, traffic[: len(traffic) // 2]) if with_floods else new_frames
        for index, frames in new_frames.items():
            for link in self._links_by_index.get(index, ()):
                link.prober.add_frames(*frames, only_floods=index not in unicast)
                self._frames_seen_at = self._traffic_read_at

    def read_upcalls(self) -> None:
        """Handle a batch of the frames that the kernel has passed up."""
        for _ in range(BATCH_FRAMES):
            try:
                upcall = os.read(self.kernel.control_fd, MAX_FRAME_BYTES)
            except OSError:
                return
            if len(upcall) > maps.UPCALL_SIZE:
                self._handle_upcall(*maps.unpack_upcall(upcall), upcall[maps.UPCALL_SIZE :])

    def _handle_upcall(self, reason: int, vni: int, sender: bytes, frame: bytes) -> None:
        source_id, destination_id = split_vni(vni)
        source, destination = self.table.owners.get(source_id), self.table.owners.get(destination_id)
        if reason == UpcallReason.HEARTBEAT and (reply := parse_probe_reply(frame)) is not None:
            self._probes.on_reply(source_id, sender, *reply)
            if (link := self._links.get(reply[0])) is not None and link.route.next_hop == sender:
                link.prober.on_kernel_reply(parse_probe_serial(frame))
        elif reason == UpcallReason.HEARTBEAT and (serial := parse_looped_probe(frame)) is not None:
            # The probe left by sleeve, and the peer has returned it on its own choice of data path.
            for link in self._links.values():
                if link.route.next_hop == sender and source == self.ourself:
                    link.prober.on_reply(serial)
        elif source is None:
            self.counts["unknown-peer"] += 1
        elif reason == UpcallReason.HEARTBEAT:
            link = self._links.get(source)
            if link is None or link.route.next_hop != sender or not link.on_heartbeat(frame):
                self.counts["foreign-heartbeat"] += 1
        elif reason == UpcallReason.PROBE_REPLY:
            self.underlay.on_reply(source, frame)
        elif reason == UpcallReason.RELAY and destination is not None:
            self.sink.on_received(source, destination, frame)
        elif reason == UpcallReason.FLOOD_NARROW:
            self._flood_narrow_links(source, frame)
        elif reason == UpcallReason.FLOOD_SLEEVE:
            self._flood_narrow_links(source, frame)
            self.sink.on_flood_upcall(source, frame, served=True)
        elif reason == UpcallReason.FLOOD_ALL:
            self.sink.on_flood_upcall(source, frame, served=False)

    def _flood_narrow_links(self, source: PeerName, frame: bytes) -> None:
        """Send a flood to the next hops that the kernel has skipped because of their links' MTU."""
        size = min(len(frame) - ETHERNET_HEADER, self.mtu)
        for link in self.links() if size > MIN_MTU else ():
            if size > link.link.mtu.current and link.link.works and self.table.floods_to(source, link.peer):
                link.send(source, link.peer, frame, broadcast=True)

    def _poll_kernel(self) -> None:
        """Repair devices, notice links that begin to carry frames, and read the MAC addresses that were learned."""
        self._timer = self.loop.call_later(until_aligned_tick(TIMING.kernel_poll, time.time()), self._poll_kernel)
        for port in set(self.kernel.list_lost_ports()) - self._recreated_ports:
            self._recreate_device(port)
        self.underlay.tick()
        # While any link is busy, failure detection has the frames of all links counted.
        if self.loop.time() - self._frames_seen_at > TIMING.kernel_poll - _TRAFFIC_AGE_S:
            self._count_frames()
        self._read_learned_macs()

    def _read_announcement_time(self, key: bytes) -> float | None:
        value = self.kernel.maps["announcements"].get(key)
        return None if value is None else int.from_bytes(value, sys.byteorder) / 1e9

    def _read_learned_macs(self) -> None:
        learned = dict(self.kernel.pop_learned_macs())
        for mac, short_id in learned.items():
            # The router may have moved the address since the kernel reported it.
            value = self.kernel.maps["locals" if short_id == maps.NO_SHORT_ID else "remotes"].get(maps.mac_key(mac))
            if value is not None and maps.unpack_address(value)[1] == short_id:
                self._learn_mac(mac, short_id)
        # The queue can only have overflowed if it was not empty. After an overflow, only the maps are complete.
        if learned and (lost_events := self.kernel.read_counts()["event-lost"]) != self._lost_events:
            self._lost_events = lost_events
            self._learn_map("locals")
            self._learn_map("remotes")

    def _learn_map(self, name: str) -> None:
        for key in self.kernel.maps[name].list_keys():
            if (value := self.kernel.maps[name].get(key)) is not None:
                short_id = maps.unpack_address(value)[1]
                # A remote address without a short id is one that the router has written.
                if name == "locals" or short_id != maps.NO_SHORT_ID:
                    self._learn_mac(key[:6], short_id)

    def _learn_mac(self, mac: bytes, short_id: int) -> None:
        peer = self.ourself if short_id == maps.NO_SHORT_ID else self.table.owners.get(short_id)
        if peer is not None:
            self.sink.on_mac_learned(mac, peer)
        else:
            self.table.add_unlearned(mac, short_id)

    def _recreate_device(self, port: int) -> None:
        """Replace a VXLAN device that another program has removed."""

        def on_error(error: Exception) -> None:
            self._recreated_ports.remove(port)
            self.counts["device-error"] += 1
            if self.counts["device-error"] == 1:
                self.log.error("the VXLAN device of UDP port %d was removed and cannot be restored: %s", port, error)

        self._recreated_ports.add(port)
        step = partial(self.kernel.recreate_device, port)
        self.kernel_thread.call(step, lambda indexes: self._use_new_device(port, *indexes), on_error)

    def _use_new_device(self, port: int, old_ifindex: int, new_ifindex: int) -> None:
        self._recreated_ports.remove(port)
        self.log.warning("the VXLAN device of UDP port %d was removed by another program, and has been recreated", port)
        for link in self._links.values():
            if link.route.device == old_ifindex:
                link.route = link.route._replace(device=new_ifindex)
        self.table.write_config(self.kernel.sleeve_ifindex, self.kernel.control_ifindex, self.kernel.vxlan_ifindex)
        self.table.replace_device(old_ifindex, new_ifindex)


def _resolve_link(forwarder: Forwarder) -> tuple[PeerName, KernelRoute] | None:
    """The kernel must not use a link before it has started, since the frames would leave unencrypted."""
    if isinstance(forwarder, FastForwarder) and forwarder.link.confirmed:
        return forwarder.peer, forwarder.route
    return None
