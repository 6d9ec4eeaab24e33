"""Keeps pods on the host's network from sending frames into the tunnel with CAP_NET_RAW, which they have by default.

The guard is on at every node of Kubernetes. On other hosts, the capability is held by the operator's own programs, such
as a DHCP server on the bridge. fastdp/senders.bpf.c has the theory.
"""

import asyncio
import contextlib
import logging
import threading
from functools import partial

from fastdp import senders
from linux.bpf.elf import ObjectError
from linux.nft.wire import NftError
from mesh.base.notices import Notices
from weave_py.router.bridge import packet_socket
from weave_py.router.bridge.firewall import router_cgroup
from weave_py.router.bridge.tap import CONTROL_NAME, TAP_NAME
from weave_py.router.bridge.vxlan.external import PREFIX
from weave_py.router.links.datapaths.setup import HostDatapath
from weave_py.shared.config.settings import Settings
from weave_py.shared.runtime.component import Component, Detail, Report, Tasks
from weave_py.shared.runtime.reconciler import Reconciler
from weave_py.shared.runtime.timing import TIMING


class RawSocketGuard(Component):
    """The rules and programs against this host's raw sockets.

    If the kernel refuses a part of them, all are off, since the rest would drop the host's frames.
    """

    name = "raw-socket-guard"

    def __init__(self, settings: Settings, host: HostDatapath, log: logging.Logger, *, is_node: bool) -> None:
        self._bridge = settings.bridge
        self._flood_ports = (TAP_NAME, f"{PREFIX}{settings.port + 1}")
        self._kernel = host.kernel
        self._taps = {TAP_NAME: host.tap} | ({} if host.kernel is None else {CONTROL_NAME: host.kernel.control_fd})
        self._log = log
        self._is_node = is_node
        self._programs: senders.SenderPrograms | None = None
        self._lock = threading.Lock()
        self._gap = Notices(log, logging.INFO, "pods with hostNetwork and CAP_NET_RAW can have frames encapsulated: %s")

    async def load(self) -> None:
        # This does not yield, since the previous router's program would refuse what other components announce.
        if self._is_node:
            self.restore_programs()
        else:
            self._turn_off()

    def list_tasks(self) -> Tasks:
        # Netlink reports no change of tcx programs, so this is needed besides `BridgeWatch`.
        restore = partial(asyncio.to_thread, self.restore_programs)
        checks = Reconciler(self.name, restore, self._log, interval=TIMING.rules_check)
        return {self.name: checks.run} if self._is_node else {}

    def report(self, detail: Detail) -> Report:
        return {"RawSocketGuard": {"Problem": "".join(self._gap.current)}} if self._is_node else {}

    def restore_programs(self) -> tuple[()]:
        """Install what is missing. Blocks. As a restorer, it neither reports repairs nor makes the router unready."""
        if not self._is_node:
            return ()
        with self._lock:
            try:
                self._turn_on()
                problem = "" if router_cgroup.is_router_distinct() else "the router has no cgroup (v2) of its own"
            except (NftError, ObjectError, OSError) as error:
                self._turn_off()
                problem = getattr(error, "strerror", None) or str(error)
            self._gap.replace(problem)
        return ()

    def _turn_on(self) -> None:
        if self._programs is None:
            self._programs = senders.SenderPrograms()
            packet_socket.register_sockets_in(self._programs.own_sockets)
        self._programs.label_bridge(self._bridge, self._flood_ports)
        self._programs.filter_taps(self._taps)
        if self._kernel is not None:
            self._kernel.set_injection_check(enabled=True)

    def _turn_off(self) -> None:
        with contextlib.suppress(NftError, OSError):
            senders.remove_labels(self._bridge)
        if self._kernel is not None:
            self._kernel.set_injection_check(enabled=False)
        for descriptor in self._taps.values():
            # A device that is gone has no filter either.
            with contextlib.suppress(OSError):
                senders.remove_tap_filter(descriptor)
