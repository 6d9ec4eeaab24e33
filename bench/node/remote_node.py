"""A simulated node: what its router, its weave-npc and its kubelet publish about its pods."""

import asyncio
import json
import struct
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address
from typing import Any

from bench.node import api
from bench.node.layout import POD_RANGE6, Pod, make_mac, name_node
from bench.node.mirror import CLEAN
from bench.node.peers import SimulatedPeer
from bench.node.remote_kernels import encode_arp_request
from fastdp.codec import DEFAULT_MTU
from lab.router import RANGE, peer_name
from mesh.base.names import parse_peer_name
from mesh.gossip.replication import Codec, Update, Updates, Version
from mesh.overlay.bindings_wire import WITHDRAWN, BindingCodec, Macs
from mesh.overlay.owners import OwnerCodec, Rows
from mesh.session.signatures import PrivateKey
from weave_py.policy.model.descriptions import describe_pod
from weave_py.policy.model.objects import PodAddresses, parse_pod
from weave_py.policy.model.publications import Publication
from weave_py.router.monitor import wire as monitor
from weave_py.router.monitor.service import until_tick
from weave_py.shared.ipam.ranges import Range
from weave_py.shared.kube_api.resource import BRIDGE_ADDRESSES, POD_ADDRESSES

_KEY = PrivateKey(bytes(32))
_ARP_FLOODS = 3
_RELEASE_S = 600.0
# All nodes together report this many links to the mesh monitor.
_REPORTED_LINKS = 150_000


class RemoteNode:
    """The node with this `number`, which owns the addresses of `span`. In a large cluster it describes its pods."""

    peer: SimulatedPeer

    def __init__(
        self, number: int, span: Range, objects: api.ClusterObjects, *, dual_stack: bool, is_large: bool
    ) -> None:
        self.number = number
        self.pods: set[Pod] = set()
        self._span = span
        self._objects = objects
        self._dual_stack, self._is_large = dual_stack, is_large
        self._publication = Publication()
        self._allocated = 0
        self._versions = Counter[str]()
        self._unused_since: dict[bytes, float] = {}
        self._monitored: set[Pod] = set()

    def allocate_pod(self, serial: int, team: int) -> Pod:
        """Return a pod with the next free address. The first address of the span is the bridge's."""
        used = {int(pod.addresses[0]) for pod in self.pods}
        while (address := self._span.start + 1 + self._allocated % (self._span.size - 2)) in used:
            self._allocated += 1
        self._allocated += 1
        return Pod(serial, self.number, team, (IPv4Address(address), POD_RANGE6[address])[: 1 + self._dual_stack])

    def write_node(self) -> None:
        describer = (
            {"describer": [parse_peer_name(peer_name(self.number)), _KEY.public.hex()]} if self._is_large else {}
        )
        carrier = json.dumps({"boot": api.BOOT_ID, "mesh": True, **describer})
        self._objects.write_node(
            self.number,
            {BRIDGE_ADDRESSES: str(IPv4Address(self._span.start)), POD_ADDRESSES: carrier},
        )

    def announce_state(self) -> None:
        """Publish everything, as a router does that has just started."""
        self._versions.clear()
        self._unused_since.clear()
        self._monitored.clear()
        self._publish("bindings", {one.packed: make_mac(one.packed) for pod in self.pods for one in pod.addresses})
        self._publish("owners", self._publication.encode_changes(Publication()))
        self._report_to_monitor()
        self.write_node()

    def attach_pod(self, pod: Pod) -> None:
        """Do what follows CNI ADD."""
        self.pods.add(pod)
        address = pod.addresses[0]
        if self._unused_since.pop(address.packed, None):
            self._publish("vacancies", {address.packed: WITHDRAWN})
        self._publish("bindings", {one.packed: make_mac(one.packed) for one in pod.addresses})
        self._publish_owners([pod])
        for _ in range(_ARP_FLOODS):
            self.peer.send_frame(encode_arp_request(address.packed, address.packed))
        self._on_pods_changed()

    def detach_pod(self, pod: Pod) -> None:
        """Do what follows CNI DEL."""
        self.pods.remove(pod)
        self._publish("bindings", {one.packed: WITHDRAWN for one in pod.addresses})
        self._publish_owners([pod])
        serial = b"\2" + pod.serial.to_bytes(5)
        self._publish("vacancies", {pod.addresses[0].packed: serial})
        self._unused_since[pod.addresses[0].packed] = time.monotonic()
        self._on_pods_changed()

    def remove_pod(self, pod: Pod) -> None:
        self._objects.remove("pods", pod.name, pod.namespace)
        self._publish_owners([pod], is_removed=True)

    def expire_releases(self) -> None:
        before = time.monotonic() - _RELEASE_S
        if expired := {address: WITHDRAWN for address, since in self._unused_since.items() if since < before}:
            self._unused_since = {address: since for address, since in self._unused_since.items() if since >= before}
            self._publish("vacancies", expired)

    def request_sweep(self) -> None:
        """Ask for a cleanup of all free addresses, as a router does before its first pod if it has no record of one."""
        first = max(int(pod.addresses[0]) for pod in self.pods) + 1
        self.peer.unicast("vacancies", CLEAN + struct.pack(">III", 1, first, self._span.end - 1))

    def _on_pods_changed(self) -> None:
        self.peer.mesh.ring_versions[self.peer.name] += 1

    def _publish_owners(self, changed: Iterable[Pod], *, is_removed: bool = False) -> None:
        previous = self._publication
        self.update_publication(changed, is_removed=is_removed)
        self._publish("owners", self._publication.encode_changes(previous))

    def update_publication(self, changed: Iterable[Pod], *, is_removed: bool = False) -> None:
        entries, described = dict(self._publication.pods), dict(self._publication.described)
        for pod in changed:
            key, addresses = (pod.namespace, pod.name), tuple(address.packed for address in pod.addresses)
            entries[key] = PodAddresses(pod.uid, *((addresses, ()) if pod in self.pods else ((), addresses)))
            described.pop(key, None)
            if self._is_large and (one := describe_pod(parse_pod(api.build_pod(pod, *api.RUNNING)), entries[key])):
                described[key] = one
            if is_removed:
                del entries[key]
        new = Publication(name_node(self.number), api.BOOT_ID, time.monotonic_ns(), entries, described)
        self._publication = new.add_signature(_KEY.sign) if self._is_large else new

    def _publish(self, channel: str, changes: Macs | Rows) -> None:
        codec: Codec[Any] = OwnerCodec() if channel == "owners" else BindingCodec()
        base = self._versions[channel]
        self._versions[channel] += 1
        update = Update(Version(self.peer.name, self.peer.uid, base + 1), base, changes)
        self.peer.broadcast_update(channel, codec.encode(Updates([update])))

    # --- the mesh monitor ---

    async def run_monitor(self, nodes: int) -> None:
        """Tick once in each `MeshMonitor.tick_interval`."""
        while True:
            await asyncio.sleep(until_tick(self.peer.uid, 10 * max(1, round(nodes / 100)), time.time()))
            self._report_to_monitor()

    def _report_to_monitor(self) -> None:
        """Publish the pods that have changed. The first update also has the links."""
        if self._monitored == self.pods:
            return
        base = self._versions[monitor.CHANNEL]
        self._versions[monitor.CHANNEL] += 1
        changed = dict(_describe_pods(self.pods - self._monitored)) | ({} if base else dict(self._describe_links()))
        changed["space"] = RANGE, self._span.size, len(self.pods), ""
        removed = tuple(key for key, _ in _describe_pods(self._monitored - self.pods))
        self._monitored = set(self.pods)
        update = monitor.StateUpdate(self.peer.uid, base, base + 1, time.time(), changed, removed)
        self.peer.broadcast_update(monitor.CHANNEL, monitor.encode(update))

    def _describe_links(self) -> Iterator[tuple[str, monitor.FieldValue]]:
        for name in map(peer_name, self.peer.list_neighbours()[: _REPORTED_LINKS // len(self.peer.mesh.names)]):
            yield f"link:{name}", ("established", "fastdp", "", DEFAULT_MTU, "", "")
            yield f"rate:{name}", (0.0005, 0, 0.0, 0.0)


def _describe_pods(pods: set[Pod]) -> Iterator[tuple[str, monitor.FieldValue]]:
    for pod in pods:
        yield f"pod:{pod.container_id}", tuple(f"{one}/{one.max_prefixlen - 20}" for one in pod.addresses)
        yield from ((f"called:{one}", (f"{pod.namespace}/{pod.name}",)) for one in pod.addresses)
