"""The MTU of a host without `--mtu`: it measures its underlay, and then adopts the MTU of the mesh that it joins.

Routers compare their `MtuClaim`s in the handshake, and the lowest wins. So an older mesh prevails over a newer one, and
two hosts that found a mesh take the smaller of their MTUs. A claim becomes final soon after the host's first contact:
hosts that join together may meet each other before the mesh.

Until then, it ignores MTUs above 16026, and closes connections whose ends have announced different MTUs. Before two new
hosts compare their claims, each measures its interface towards the other, and repeats the handshake if that changes its
MTU. Weave Net announces no MTU, so it counts as 1376 until its first heartbeat shows the real one.
Source: docs/protocol/extensions.md, "Bridge MTU".
"""

import asyncio
import logging
import re
import time
from collections.abc import Mapping
from functools import partial
from math import inf
from typing import NamedTuple

from fastdp.codec import DEFAULT_MTU
from fastdp.maps import MAX_MTU
from linux.background import OrderedWriter
from linux.errors import HostError
from linux.netlink.links import get_link
from mesh.base.errors import RenegotiationError
from mesh.overlay.bridge_mtu import parse_announced_mtu
from mesh.router import Router
from weave_py.router.bridge.exposure import Exposure
from weave_py.router.bridge.ports.mtu import (
    find_peer_underlays,
    find_underlays,
    list_addressed_interfaces,
    update_container_mtus,
)
from weave_py.router.links.datapaths.assembly import DataPaths
from weave_py.router.links.datapaths.setup import HostDatapath, choose_new_mesh_mtu, set_bridge_mtu
from weave_py.shared.config.settings import Settings
from weave_py.shared.runtime.component import Component
from weave_py.shared.runtime.errors import ExposeError
from weave_py.shared.runtime.timing import TIMING
from weave_py.shared.store.store import Store, StoredMtu, StoreError

# The handshake feature with `MtuClaim.since`. Without it, the announced MTU is final.
SINCE_FEATURE = "BridgeMTUSince"
# The values of `since` that are no times. ASSUMED stands for a peer that announces no MTU, until its first heartbeat.
FINAL, ASSUMED, ALONE = 0, 1, 10**15 - 1
SETTLING_S = 20.0
# The MTU of a bridge that no router has configured.
_KERNEL_DEFAULT_MTU = 1500


class MtuClaim(NamedTuple):
    """An MTU, and since when a mesh has had it, in milliseconds of Unix time."""

    since: int
    mtu: int

    def merge(self, other: MtuClaim, now_ms: int) -> MtuClaim:
        """Return our claim after a contact with the other's host."""
        winner = min(self, other)
        return winner._replace(since=now_ms) if winner.since == ALONE else winner


def parse_claim(features: Mapping[str, str]) -> MtuClaim | None:
    """Return a peer's claim, or None if only sleeve carries its MTU."""
    mtu, since = parse_announced_mtu(features), features.get(SINCE_FEATURE, "")
    if mtu is None:
        return MtuClaim(ASSUMED, DEFAULT_MTU)
    if mtu > MAX_MTU:
        return None
    return MtuClaim(int(since) if re.fullmatch("[0-9]{1,15}", since) else FINAL, mtu)


def choose_default_mtu(settings: Settings, store: Store, log: logging.Logger) -> int:
    """Return fastdp's MTU without `--mtu`. Call it before the bridge is created. Raises StoreError."""
    stored = store.mesh_mtu()
    if settings.mtu or settings.mtu_auto:
        # When the flag is removed again, this host must not adopt the MTU of peers that still have it.
        mtu = stored.mtu if stored else DEFAULT_MTU
        _store_mtu(store, StoredMtu(mtu, is_alone=False), log)
        return mtu
    if stored is not None:
        return stored.mtu
    bridge = get_link(settings.bridge)
    # A state without an MTU, such as Weave Net's, has used the default.
    # A name alone may stem from a first start that failed.
    is_member = not store.is_new and (bridge is not None or store.ring() is not None or bool(store.direct_peers()))
    mtu = DEFAULT_MTU
    if not is_member and bridge is None:
        underlays = find_underlays(settings.peers) or list_addressed_interfaces()
        mtu = choose_new_mesh_mtu(underlays, esp=bool(settings.passwords))
    elif not is_member and bridge is not None and bridge.mtu <= MAX_MTU and bridge.mtu != _KERNEL_DEFAULT_MTU:
        # The state is lost, but containers may still run.
        mtu = bridge.mtu
    _store_mtu(store, StoredMtu(mtu, is_alone=not is_member), log)
    return mtu


def is_jumbo_by_default(settings: Settings, mtu: int) -> bool:
    """Return whether fastdp has a larger MTU than 1376 although no flag asks for it."""
    return not (settings.mtu or settings.mtu_auto) and DEFAULT_MTU < mtu <= MAX_MTU


def _store_mtu(store: Store, value: StoredMtu, log: logging.Logger) -> None:
    try:
        if store.mesh_mtu() != value:
            store.set_mesh_mtu(value)
    except StoreError as error:
        log.warning("unable to store the MTU, which may change at the next start: %s", error)


class MeshMtu(Component):
    """Adopts the mesh's MTU (`mesh.overlay.interfaces.MtuNegotiation`), and makes containers follow the bridge."""

    name = "container-mtu"

    def __init__(
        self,
        router: Router,
        datapaths: DataPaths,
        exposure: Exposure,
        settings: Settings,
        host: HostDatapath,
        store: Store,
        log: logging.Logger,
    ) -> None:
        self._router = router
        self._datapaths = datapaths
        self._exposure = exposure
        self._settings = settings
        self._store = store
        self._log = log
        self._claim = MtuClaim(ALONE, host.mtu)
        # The peer reconnects at once, and its first heartbeat must fit the devices. A slow disk must not delay them.
        self._device_writer, self._store_writer = OrderedWriter("mtu"), OrderedWriter("mtu-store")
        self._final_at = inf
        self._has_measured_peer = False
        # A bridge that is older than this start may belong to a mesh, so no measurement raises its MTU.
        self._max_measured = MAX_MTU if host.previous_mtu is None else host.mtu
        # The bridge's previous MTUs, which containers may still have.
        self._previous: asyncio.Queue[int | None] = asyncio.Queue()
        self._previous.put_nowait(host.previous_mtu)
        if store.mesh_mtu() == StoredMtu(host.mtu, is_alone=True):
            datapaths.negotiate_mtu(self)

    @property
    def _is_final(self) -> bool:
        return self._claim.since == FINAL or time.monotonic() >= self._final_at

    def features(self) -> Mapping[str, str]:
        return {} if self._is_final else {SINCE_FEATURE: str(self._claim.since)}

    def check_peer(self, features: Mapping[str, str], address: str) -> None:
        if self._is_final or (theirs := parse_claim(features)) is None:
            return
        announced = self._claim.mtu
        if self._claim.since == theirs.since == ALONE and not self._has_measured_peer:
            self._measure_underlay(address)
        # After a new result, the peer's claim may be as outdated as ours was.
        if self._claim.mtu == announced:
            self._merge_claim(theirs)
        # Even if ours has won, the peer may have compared its own with an earlier claim of ours.
        if not theirs.mtu == announced == self._claim.mtu:
            raise RenegotiationError(f"reconnecting with the mesh's MTU, {self._claim.mtu}")

    def on_unannounced_mtu(self, mtu: int) -> None:
        if not self._is_final and mtu <= MAX_MTU:
            self._merge_claim(MtuClaim(FINAL, mtu))

    def _measure_underlay(self, address: str) -> None:
        """Measure the underlay again.

        The start may have known no peer's address, and the mesh need not use the interface of the default route.
        """
        self._has_measured_peer = True
        if underlays := find_peer_underlays((*self._settings.peers, address)):
            mtu = choose_new_mesh_mtu(underlays, esp=bool(self._settings.passwords))
            self._set_claim(MtuClaim(ALONE, min(mtu, self._max_measured)))

    def _merge_claim(self, theirs: MtuClaim) -> None:
        self._final_at = min(self._final_at, time.monotonic() + SETTLING_S)
        self._set_claim(self._claim.merge(theirs, time.time_ns() // 10**6))

    def _set_claim(self, claim: MtuClaim) -> None:
        previous, mtu, self._claim = self._claim.mtu, claim.mtu, claim
        self._store_writer.submit(partial(_store_mtu, self._store, StoredMtu(mtu, claim.since == ALONE), self._log))
        if mtu == previous:
            return
        self._log.info("MTU %d, that of the mesh, replaces %d", mtu, previous)
        self._previous.put_nowait(previous)
        # Every connection has announced the previous MTU, and its link was made for that.
        for connection in self._router.all_connections():
            reason = RenegotiationError(f"reconnecting with the mesh's MTU, {mtu}")
            asyncio.get_running_loop().call_soon(connection.close, reason)
        self._datapaths.set_mtu(mtu)
        self._device_writer.write(partial(self._change_devices, mtu))

    def _change_devices(self, mtu: int) -> None:
        try:
            set_bridge_mtu(self._settings.bridge, mtu)
        except (HostError, OSError) as error:
            self._log.warning("the bridge's repair has to complete the change of its MTU: %s", error)

    async def stop(self) -> None:
        await asyncio.wrap_future(self._store_writer.submit(lambda: None))

    async def run(self) -> None:
        while True:
            previous = await self._previous.get()
            # If the MTU has changed, containers lose large packets until they follow.
            if previous not in (None, self._claim.mtu):
                await self._update_containers(previous)
            # This pass also finds those that were being attached meanwhile.
            await asyncio.sleep(TIMING.cleanup_deferral)
            await self._update_containers(previous)

    async def _update_containers(self, previous: int | None) -> None:
        bridge, proc, mtu = self._settings.bridge, self._settings.proc_path, self._claim.mtu
        try:
            await self._exposure.set_mss_clamping(is_jumbo_by_default(self._settings, mtu))
        except ExposeError as error:
            self._log.error("%s", error)
        try:
            for container_id in await asyncio.to_thread(update_container_mtus, bridge, mtu, previous, proc):
                self._log.info("MTU of container %s set to %d, that of the bridge", container_id, mtu)
        except (HostError, OSError) as error:
            self._log.error("unable to change the MTU of containers: %s", error)
