"""The data path `fastdp`: one forwarder for each connection.

The kernel forwards frames by its table. This module handles heartbeats, frames that the kernel passes up for a
decision, and the few frames that do not come from the local bridge. Source: docs/protocol/vxlan.md.
"""

import asyncio
import logging
import os
from collections import Counter
from collections.abc import Mapping, Sequence

from fastdp.codec import DEFAULT_MTU, ends, parse_probe_reply, vni
from fastdp.diagnostics import describe_ebpf_path
from fastdp.forwarder import DIRECT_FEATURE, HEALTH, HEALTH_FEATURE, FastForwarder, is_ours, port_of
from fastdp.ipsec import Ipsec, IpsecError, Pair, Security, Session
from fastdp.kernel import Kernel, KernelError
from fastdp.maps import (
    MAX_HOPS,
    NO_SHORT,
    UPCALL,
    Kind,
    Reason,
    Route,
    Traffic,
    host,
    host_text,
    unpack_address,
    unpack_upcall,
)
from fastdp.probes import KernelProbes
from fastdp.table import KernelTable
from fastdp.transmit_devices import Transmitters, Tunnels
from mesh.base.interfaces import ConnectionParams, OverlayError
from mesh.base.names import PeerName
from mesh.overlay.interfaces import Forwarder, ForwarderEvents, KernelSink, Topology

_LEARN_INTERVAL_S = 0.25
_BATCH_FRAMES = 64
_MAX_FRAME = 65536 + 64


class FastDataPath:
    """All fast links (`mesh.overlay.interfaces.DataPath`). `port` is our mesh port; `mtu` that of the bridge, in
    octets.

    `security` says which links to encrypt, and whether the kernel can.
    """

    name = "fastdp"

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        topology: Topology,
        kernel: Kernel,
        *,
        port: int,
        mtu: int = DEFAULT_MTU,
        security: Security,
        log: logging.Logger,
        transmitters: Transmitters,
    ) -> None:
        self.loop = loop
        self.ourself = topology.ourself
        self.kernel = kernel
        self.log = log
        self.mtu = mtu
        self._port = port
        self._links: dict[PeerName, FastForwarder] = {}
        self._sink: KernelSink | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._lost = 0
        self.counts: Counter[str] = Counter()
        self.ipsec, self._no_ipsec = self._begin_ipsec(security)
        self.tunnels = Tunnels(loop, transmitters, kernel.seal, self._rewire, log)
        self.table = KernelTable(
            kernel.maps,
            topology,
            _neighbour,
            clock=loop.time,
            later=loop.call_later,
            keep=lambda hop: not security.wanted or self._may_serve(host_text(hop), security),
            wired=self._wired,
            tunnels=self.tunnels.indices,
        )
        self.table.start(kernel.sleeve, kernel.ctl_index, kernel.port)
        self.probes = KernelProbes(loop, self.ourself, kernel, self.table, self.links, mtu)

    def _begin_ipsec(self, security: Security) -> tuple[Ipsec | None, str]:
        """Set up encryption, or note why it is impossible."""
        if not security.wanted or security.problem:
            return None, security.problem
        try:
            served = [host_text(address) for address in self.kernel.maps["sources"].all_keys()]
            return Ipsec(served, self.loop.call_later, self.log, lambda remote: self.table.admits(host(remote))), ""
        except IpsecError as error:
            self.log.warning("encrypted links are carried over sleeve only: %s", error)
            return None, str(error)

    def _may_serve(self, remote: str, security: Security) -> bool:
        """Whether the kernel may keep serving this host as the previous router told it to."""
        return security.trusted(remote) or (self.ipsec is not None and self.ipsec.protects(remote))

    def _wired(self, forwarder: Forwarder, number: int) -> int:
        """The index of a link's transmit device for a network identifier; 0 if it has none."""
        tunnel = forwarder.tunnel(number) if isinstance(forwarder, FastForwarder) else None
        return 0 if tunnel is None else self.tunnels.index(tunnel)

    def _rewire(self) -> None:
        self.table.rewire()

    def _follow_tunnels(self) -> None:
        """Give every neighbour on an unencrypted fast link a transmit device."""
        ourself = self.short(self.ourself)
        ends = ((ourself, self.short(link.peer), link) for link in self._links.values() if link.link.established)
        wanted = (link.tunnel(vni(one, other)) for one, other, link in ends if one is not None and other is not None)
        self.tunnels.follow([tunnel for tunnel in wanted if tunnel is not None], self.table.tunnels_used())

    def attach(self, sink: KernelSink) -> None:
        """Set the receiver of frames that come up from the kernel, and begin to listen."""
        self._sink = sink
        self.loop.add_reader(self.kernel.ctl, self.read_upcalls)
        self._lost = self.kernel.counts()["event-lost"]
        self.table.outdated, self.table.relearn = sink.rewrite_tables, sink.learned
        # The kernel reports an address only once, and may have done so to an earlier router.
        self._read_addresses("locals")
        self._learn()
        self.probes.start()

    def set_passwords(self, passwords: Sequence[bytes]) -> None:
        """The router accepts these passwords from now on."""
        self.probes.set_passwords(passwords)

    def drop_peer(self, name: PeerName) -> None:
        """A peer was removed from the mesh: forward nothing to it once its router is away."""
        self.table.retention.revoke(name)
        self.table.outdated()

    def features(self) -> Mapping[str, str]:
        """The features to announce, apart from `Overlays`."""
        return {HEALTH_FEATURE: HEALTH}

    def now(self) -> float:
        return self.loop.time()

    def short(self, name: PeerName) -> int | None:
        """The short id of a peer; None if it owns none."""
        return self.table.short(name)

    def port_of(self, params: ConnectionParams) -> int:
        return port_of(params, self._port)

    def carries(self, link: FastForwarder, source: PeerName, destination: PeerName) -> bool:
        return not link.route.direct or (source == self.ourself and destination == link.peer)

    def traffic(self, link: int) -> Traffic:
        return self.kernel.traffic(link)

    def prepare(self, params: ConnectionParams, events: ForwarderEvents) -> FastForwarder:
        local, remote = params.local_address[0], params.remote_address[0]
        if ":" in remote and not is_ours(params):
            raise OverlayError("the underlay is IPv6")
        if params.session_key is not None and self.ipsec is None:
            raise OverlayError(f"encrypted without ESP: {self._no_ipsec}")
        if len(self._links) >= MAX_HOPS:
            raise OverlayError(f"{MAX_HOPS} links are carried by the kernel already")
        try:
            device = self.kernel.device(self.port_of(params))
            direct = params.features.get(DIRECT_FEATURE) == "1"
            route = Route(Kind.FAST, host(remote), host(local), device, direct=direct)
            return FastForwarder(self, params, events, route, self._session(params))
        except (KernelError, IpsecError, OSError, ValueError) as error:
            raise OverlayError(str(error)) from error

    def _session(self, params: ConnectionParams) -> Session | None:
        """The encryption of a connection; None if it is unencrypted. Raises IpsecError."""
        port = self.port_of(params)
        if self.ipsec is not None:
            self.ipsec.listen(port)
        if self.ipsec is None or params.session_key is None:
            return None
        pair = Pair(params.local_address[0], params.remote_address[0], port)
        return self.ipsec.session(pair, params.session_key, self.ourself, params.remote)

    def report(self) -> Mapping[str, object]:
        return {"Fastdp": describe_ebpf_path(self)}

    @property
    def revision(self) -> object:
        return [link.reason for link in self._links.values()]

    def links(self) -> Sequence[FastForwarder]:
        """All confirmed links, for status."""
        return list(self._links.values())

    def register(self, forwarder: FastForwarder) -> int:
        """A link begins. Returns the index of its counters in the kernel."""
        self._links[forwarder.peer] = forwarder
        return self.table.admit(forwarder.route.hop, forwarder.peer)

    def unregister(self, forwarder: FastForwarder) -> None:
        if self._links.get(forwarder.peer) is forwarder:
            del self._links[forwarder.peer]
        self.table.leave(forwarder.route.hop)

    def close(self) -> None:
        """Close our sockets; the kernel continues to forward."""
        if self._timer is not None:
            self._timer.cancel()
        self.loop.remove_reader(self.kernel.ctl)
        self.probes.stop()
        self.tunnels.close()
        self.kernel.close()

    # --- frames and events from the kernel ---

    def read_upcalls(self) -> None:
        """Handle a batch of the frames that the kernel has passed up."""
        for _ in range(_BATCH_FRAMES):
            try:
                data = os.read(self.kernel.ctl, _MAX_FRAME)
            except OSError:
                return
            if len(data) > UPCALL:
                self._came_up(data)

    def _came_up(self, data: bytes) -> None:
        assert self._sink is not None, "attach comes before the first packet"
        reason, vni, remote = unpack_upcall(data)
        frame = data[UPCALL:]
        source, destination = (self.table.owners.get(short) for short in ends(vni))
        if reason == Reason.HEARTBEAT and (reply := parse_probe_reply(frame)) is not None:
            self.probes.handle_reply(ends(vni)[0], remote, *reply)
        elif source is None:
            self.counts["unknown-peer"] += 1
        elif reason == Reason.HEARTBEAT:
            link = self._links.get(source)
            if link is None or link.route.hop != remote or not link.heard(frame):
                self.counts["foreign-heartbeat"] += 1
        elif reason == Reason.RELAY and destination is not None:
            self._sink.received(source, destination, frame)
        elif reason in (Reason.FLOOD_SLEEVE, Reason.FLOOD_ALL):
            self._sink.flooded(source, frame, served=reason == Reason.FLOOD_SLEEVE)

    def _learn(self) -> None:
        """Read the addresses that the kernel learned; if events were lost, compare with the whole table."""
        self._timer = self.loop.call_later(_LEARN_INTERVAL_S, self._learn)
        for port in self.kernel.lost():
            self._renew(port)
        self._follow_tunnels()
        if not self._read_learned():
            return  # The queue overflows only when others fill it.
        lost = self.kernel.counts()["event-lost"]
        if lost != self._lost:
            self._lost = lost
            for name in ("locals", "remotes"):
                self._read_addresses(name)

    def _read_addresses(self, name: str) -> None:
        """Learn all addresses in one of the kernel's maps."""
        for key in self.kernel.maps[name].all_keys():
            value = self.kernel.maps[name].get(key)
            if value is not None:
                self._learned(key[:6], unpack_address(value)[1])

    def _read_learned(self) -> bool:
        """Read the addresses that the kernel learned since the last call. Returns whether there were any."""
        learned = list(self.kernel.learned())
        for mac, short in learned:
            self._learned(mac, short)
        return bool(learned)

    def _renew(self, port: int) -> None:
        """Replace a device that was removed by another program."""
        try:
            device, index = self.kernel.renew(port)
        except KernelError as error:
            self.counts["device-error"] += 1
            if self.counts["device-error"] == 1:
                self.log.error("the VXLAN device of UDP port %d was removed and cannot be restored: %s", port, error)
            return
        self.log.warning("the VXLAN device of UDP port %d was removed by another program, and is made again", port)
        for link in self._links.values():
            if link.route.device == device:
                link.route = link.route._replace(device=index)
        self.table.start(self.kernel.sleeve, self.kernel.ctl_index, self.kernel.port)
        self.table.moved(device, index)

    def _learned(self, mac: bytes, short: int) -> None:
        assert self._sink is not None, "called after attach"
        peer = self.ourself if short == NO_SHORT else self.table.owners.get(short)
        if peer is not None:
            self._sink.learned(mac, peer)


def _neighbour(forwarder: Forwarder) -> tuple[PeerName, Route] | None:
    return (forwarder.peer, forwarder.route) if isinstance(forwarder, FastForwarder) else None
