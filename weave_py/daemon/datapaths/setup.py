"""Creates the host's part of the data paths: the bridge, sleeve's TAP, and the kernel's VXLAN devices and programs.

The kernel carries frames unless that is refused (`--no-fastdp`), or encryption is needed and the kernel cannot do it.
It uses BPF programs or, if it accepts none, a VXLAN device for each peer. Otherwise all frames use sleeve, and the log
says why.
"""

import asyncio
import logging
import os
from functools import partial
from typing import NamedTuple

from fastdp.codec import DEFAULT_MTU
from fastdp.datapath import FastDataPath
from fastdp.inherited import Former, find_former
from fastdp.ipsec import Security
from fastdp.kernel import Kernel, KernelError, Programs
from fastdp.per_peer import DirectDataPath
from linux.bpf.elf import ObjectError
from linux.errors import HostError
from mesh.base.names import PeerName, format_peer_name
from mesh.overlay.interfaces import Topology
from weave_py.config.settings import Settings
from weave_py.daemon.datapaths.auto_mtu import choose_mtu, fastdp_mtu
from weave_py.daemon.datapaths.encryption import encrypts, security
from weave_py.daemon.datapaths.inherited import remove_devices
from weave_py.daemon.datapaths.per_peer_devices import DirectDevices
from weave_py.daemon.datapaths.transmit_devices import TransmitDevices
from weave_py.daemon.limits import raise_memory_lock
from weave_py.host.bridge import bypass
from weave_py.host.bridge.device import MAX_TAP_MTU, ensure_bridge
from weave_py.host.bridge.tap import CONTROL_NAME, TAP_NAME, open_control, open_tap
from weave_py.host.containers.mtu import find_underlays, fit_containers
from weave_py.host.vxlan import per_peer as peer_vxlan
from weave_py.host.vxlan.external import PREFIX, ensure_vxlan, remove_vxlan, remove_vxlans


class HostDatapath(NamedTuple):
    """The host's part of the data paths: sleeve's port as a descriptor, and the kernel's programs or devices, if any.

    `mtu` is the bridge's. `problem`: why there are no programs. `left`: those of an earlier router, which go on until
    sleeve has taken over (`former_path`).
    """

    tap: int
    kernel: Kernel | None
    mtu: int
    security: Security
    devices: DirectDevices | None = None
    problem: str = ""
    left: Former | None = None

    @property
    def lacks(self) -> str:
        """Why there is no fast data path, for status; empty if there is, or with --no-fastdp."""
        return f"no fastdp: {self.problem}" if self.problem else ""

    @property
    def former(self) -> int | None:
        """The short id of the previous router, if the kernel still uses it."""
        if self.left is not None:
            return self.left.short_id
        if self.kernel is not None:
            return self.kernel.former
        return None if self.devices is None else self.devices.former

    def bypass(self, bridge: str) -> str:
        """Let the containers that were marked for it bypass the bridge. Returns why they cannot, or an empty text."""
        if self.kernel is None:
            return "the kernel runs no BPF programs of the router" + (f": {self.problem}" if self.problem else "")
        try:
            for index in bypass.wanted(bridge):
                self.kernel.bypass(index)
        except KernelError as error:
            return str(error)
        return ""

    def fast_path(
        self, loop: asyncio.AbstractEventLoop, topology: Topology, port: int, log: logging.Logger
    ) -> FastDataPath | DirectDataPath | None:
        """The fast data path for a router with this mesh port."""
        if self.kernel is not None:
            return FastDataPath(
                loop, topology, self.kernel, port=port, mtu=self.mtu, security=self.security, log=log,
                transmitters=TransmitDevices(self.mtu),
            )  # fmt: skip
        if self.devices is not None:
            return DirectDataPath(loop, topology, self.devices, port=port, mtu=self.mtu, problem=self.problem, log=log)
        return None


def preload(settings: Settings) -> Programs | None:
    """Have the kernel verify the programs while a router without them still carries the frames; changes nothing."""
    if not settings.fastdp or find_former(f"{PREFIX}{settings.port + 1}") is not None:
        return None
    raise_memory_lock()
    try:
        return Programs({})
    except (ObjectError, OSError):
        # `prepare` meets the same error, and reports it.
        return None


def prepare(settings: Settings, name: PeerName, log: logging.Logger, preloaded: Programs | None = None) -> HostDatapath:
    """Create everything, or correct what exists. `preloaded` programs are used or closed. Raises HostError."""
    made = _best_path(settings, name, log, preloaded)
    if preloaded is not None and (made.kernel is None or made.kernel.loaded is not preloaded):
        preloaded.close()
    return made


def _best_path(settings: Settings, name: PeerName, log: logging.Logger, preloaded: Programs | None) -> HostDatapath:
    encrypted = bool(settings.passwords) or encrypts()
    if encrypted and not settings.fastdp:
        # An earlier router's frames would leave unencrypted as soon as the IPsec state is removed.
        remove_devices(settings.bridge)
    secured = security(settings, log)
    refusal = _refusal(settings, secured)
    if not refusal:
        mtu = settings.mtu or (_auto_mtu(settings, secured, log) if settings.mtu_auto else DEFAULT_MTU)
        for way in (partial(_by_programs, preloaded), _by_peer):
            try:
                made = way(settings, name, mtu, secured, refusal, log)
            except (KernelError, HostError) as error:
                refusal = f"{refusal}; {error}" if refusal else str(error)
            else:
                return made
    if settings.fastdp:
        log.warning("frames are carried over sleeve only: %s", refusal)
    mtu = settings.mtu or MAX_TAP_MTU
    tap = _bridge_and_tap(settings, name, mtu, fast=False)
    left = None if encrypted else find_former(f"{PREFIX}{settings.port + 1}")
    if left is None:
        # Devices of an earlier run would carry every frame a second time.
        remove_devices(settings.bridge)
    return HostDatapath(tap, None, mtu, secured, problem=refusal if settings.fastdp else "", left=left)


def fit(settings: Settings, mtu: int, log: logging.Logger) -> None:
    """Lower the MTU of containers attached under a larger one. Raises HostError."""
    for ident in fit_containers(settings.bridge, mtu, settings.proc_path):
        log.info("MTU of container %s lowered to %d: it was attached under a larger one", ident, mtu)


def _by_programs(
    preloaded: Programs | None,
    settings: Settings,
    name: PeerName,
    mtu: int,
    secured: Security,
    problem: str,
    log: logging.Logger,
) -> HostDatapath:
    """Use BPF programs. Raises HostError, KernelError."""
    raise_memory_lock()
    tap = _bridge_and_tap(settings, name, mtu, fast=True)
    try:
        made = HostDatapath(tap, _kernel(settings, mtu, preloaded), mtu, secured)
    except BaseException:
        os.close(tap)
        raise
    obstacle = made.bypass(settings.bridge)
    if obstacle:
        log.warning("containers cannot bypass the bridge: %s", obstacle)
    return made


def _by_peer(
    settings: Settings, name: PeerName, mtu: int, secured: Security, problem: str, log: logging.Logger
) -> HostDatapath:
    """Use a VXLAN device for each peer, since the kernel accepts no program. Raises HostError, KernelError."""
    tap = _bridge_and_tap(settings, name, mtu, fast=False)
    try:
        # Devices of the two kinds cannot share the UDP port.
        remove_vxlans(settings.bridge)
        remove_vxlan(settings.port + 1)
        if secured.wanted:
            # Devices of an earlier router would carry frames unencrypted.
            peer_vxlan.remove_all(settings.bridge)
        devices = DirectDevices(settings.bridge, mtu)
        devices.check(settings.port + 1)
    except BaseException:
        os.close(tap)
        raise
    log.warning("the kernel carries frames between direct peers only, with a device for each: %s", problem)
    return HostDatapath(tap, None, mtu, secured, devices, problem)


def _refusal(settings: Settings, secured: Security) -> str:
    """Why the kernel must not carry frames; empty if it may."""
    if not settings.fastdp:
        return "--no-fastdp"
    if secured.problem and not settings.trusted_subnets:
        return f"encrypted without ESP: {secured.problem}"
    return ""


def _auto_mtu(settings: Settings, secured: Security, log: logging.Logger) -> int:
    """The MTU for `--mtu auto`."""
    underlays, esp = find_underlays(settings.peers), bool(secured.wanted and not secured.problem)
    mtu = choose_mtu(underlays, esp=esp)
    smallest = min((underlay.mtu for underlay in underlays), default="default route, of which there is none")
    log.info("MTU %d, chosen by the underlay's %s", mtu, smallest)
    fitting = min((fastdp_mtu(underlay, esp=esp) for underlay in underlays), default=mtu)
    if fitting < mtu:
        log.warning("sleeve will carry the frames: fastdp needs --mtu %d here, which ends IPv6 in containers", fitting)
    return mtu


def _bridge_and_tap(settings: Settings, name: PeerName, mtu: int, *, fast: bool) -> int:
    # Opening the TAP fails if another router runs, before anything of it was changed.
    ensure_bridge(settings.bridge, format_peer_name(name), mtu)
    return open_tap(settings.bridge, mtu, unknown=not fast)


def _kernel(settings: Settings, mtu: int, preloaded: Programs | None) -> Kernel:
    control = open_control(MAX_TAP_MTU)
    try:
        main = settings.port + 1

        def device(port: int) -> int:
            try:
                peer_vxlan.remove_all(settings.bridge)
                return ensure_vxlan(settings.bridge, port, mtu, floods=port == main)
            except HostError as error:
                raise KernelError(str(error)) from error

        return Kernel(device, main, control, TAP_NAME, CONTROL_NAME, preloaded)
    except BaseException:
        os.close(control)
        raise
