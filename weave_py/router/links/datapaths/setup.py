"""Creates the host's part of the data paths: the bridge, sleeve's TAP, and the kernel's VXLAN devices and programs.

The kernel carries frames unless `--no-fastdp` forbids it, or encryption is needed and the kernel cannot do it. It uses
eBPF programs or, if it accepts none, per-peer VXLAN. Otherwise all frames use sleeve, and the log gives the reason.
A kernel that only lacks ESP still runs the programs for the flow cache, but has no links.

For the choice of the MTU, see docs/mtu.md.
"""

import logging
import os
import socket
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from fastdp import esp_offload
from fastdp.codec import DEFAULT_MTU, IPV6_EXTRA_BYTES, OVERHEAD_BYTES
from fastdp.errors import as_kernel_error
from fastdp.esp import MAX_OVERHEAD_BYTES
from fastdp.inherited import InheritedPrograms, find_inherited
from fastdp.ipsec import EncryptionPlan
from fastdp.kernel import AttachedPrograms, KernelError, LoadedPrograms
from fastdp.maps import MAX_MTU
from fastdp.underlay import UnderlayOptions
from fastdp.underlay_programs import attach_ahead
from fastdp.vxlan_devices import is_per_peer_vxlan, remove_per_peer_vxlans
from linux.bpf.elf import ObjectError
from linux.errors import HostError, as_host_error
from linux.netlink.links import get_link, list_bridge_ports
from linux.netlink.rtnetlink import Rtnetlink
from mesh.base.names import PeerName, format_peer_name
from mesh.overlay.icmp import IPV6_MIN_MTU
from weave_py.router.bridge import bypass
from weave_py.router.bridge.device import MAX_TAP_MTU, MIN_MTU, ensure_bridge
from weave_py.router.bridge.ports.mtu import UnderlayLink, find_underlays
from weave_py.router.bridge.tap import CONTROL_NAME, TAP_NAME, join_bridge, open_control
from weave_py.router.bridge.vxlan.external import PREFIX, ensure_vxlan, is_external_vxlan, remove_vxlan, remove_vxlans
from weave_py.router.links.datapaths.encryption import discard_ipsec_state, has_ipsec_state, plan_encryption
from weave_py.router.links.datapaths.inherited import has_orphaned_device, remove_devices
from weave_py.shared.config.settings import Settings
from weave_py.shared.runtime.limits import raise_memory_lock

if TYPE_CHECKING:
    from fastdp.per_peer.devices import PerPeerDevices

# If the underlay's MTU is at least this, it supports jumbo frames.
_MIN_JUMBO_MTU = 2000
# Encrypted sleeve adds this much more to a packet than ESP does. ESP in UDP lies in between.
_FALLBACK_BYTES = 15


def fastdp_mtu(underlay: UnderlayLink, *, esp: bool) -> int:
    """Return the largest container MTU that fastdp carries over an underlay, in bytes."""
    overhead = OVERHEAD_BYTES + (IPV6_EXTRA_BYTES if underlay.v6 else 0) + (MAX_OVERHEAD_BYTES if esp else 0)
    return min(min(underlay.mtu, MAX_TAP_MTU) - overhead, MAX_MTU)


def choose_mtu(underlays: Sequence[UnderlayLink], *, esp: bool) -> int:
    """Return the largest MTU that fastdp carries over all underlays, but not less than the minimum of IPv6.

    Without jumbo frames it is at most the default, so that the host matches peers that have no `--mtu`. An underlay
    that is too small for IPv6 over fastdp is left to sleeve, which fragments.
    """
    largest = min((fastdp_mtu(underlay, esp=esp) for underlay in underlays), default=DEFAULT_MTU)
    if any(underlay.mtu < _MIN_JUMBO_MTU for underlay in underlays):
        largest = min(largest, DEFAULT_MTU)
    return max(largest, IPV6_MIN_MTU)


def choose_new_mesh_mtu(underlays: Sequence[UnderlayLink], *, esp: bool) -> int:
    """Like `choose_mtu`, but with room for the fallbacks of ESP. Jumbo frames leave it for a later password, too."""
    if esp or choose_mtu(underlays, esp=False) > DEFAULT_MTU:
        return choose_mtu([underlay._replace(mtu=underlay.mtu - _FALLBACK_BYTES) for underlay in underlays], esp=True)
    return choose_mtu(underlays, esp=False)


class HostDatapath(NamedTuple):
    """The host's part of the data paths, which is set up before the event loop runs."""

    tap: int  # the descriptor of sleeve's TAP
    kernel: AttachedPrograms | None
    mtu: int  # the bridge's at the start
    encryption: EncryptionPlan
    devices: PerPeerDevices | None = None
    problem: str = ""  # why eBPF programs carry no links; empty with --no-fastdp
    inherited: InheritedPrograms | None = None  # the previous router's, which run until sleeve has taken over
    previous_mtu: int | None = None  # the bridge's before this start, if it existed
    has_room_for_aegis: bool = True  # whether sleeve may lower the path MTU for this faster cipher's longer tag

    @property
    def fastdp_problem(self) -> str:
        """Why the kernel carries no frames at all although it should; else empty."""
        return self.problem if self.devices is None else ""

    @property
    def previous_short_id(self) -> int | None:
        """The short id of the previous router, if the kernel still uses it."""
        if self.inherited is not None:
            return self.inherited.short_id
        holder = self.kernel or self.devices
        return None if holder is None else holder.previous_short_id

    def enable_bypass(self, bridge: str) -> str:
        """Let the containers that were marked for it bypass the bridge. Return why they cannot, or ""."""
        if self.kernel is None:
            return "the kernel runs no BPF programs of the router" + (f": {self.problem}" if self.problem else "")
        try:
            for index in bypass.list_bypass_ports(bridge):
                self.kernel.enable_bypass(index)
        except KernelError as error:
            return str(error)
        return ""


def read_underlay_options(settings: Settings) -> UnderlayOptions:
    encapsulate = settings.flow_cache != "off"
    return UnderlayOptions(settings.direct_routing, encapsulate, serves_esp=encapsulate and esp_offload.is_loaded())


def preload_programs(settings: Settings) -> LoadedPrograms | None:
    """Have the kernel verify the programs while a router without them still carries the frames. Nothing changes."""
    if not settings.fastdp or find_inherited(f"{PREFIX}{settings.port + 1}") is not None:
        return None
    raise_memory_lock()
    try:
        return LoadedPrograms({})
    except ObjectError, OSError:
        # `prepare_host_datapath` will get the same error, and report it.
        return None


def prepare_host_datapath(
    settings: Settings,
    name: PeerName,
    tap: int,
    log: logging.Logger,
    preloaded: LoadedPrograms | None = None,
    default_mtu: int = DEFAULT_MTU,
) -> HostDatapath:
    """Create everything, or correct what exists. Raises HostError.

    `tap` is the result of `lock_host`. `preloaded` programs are used or closed. `default_mtu` is fastdp's.
    """
    bridge = get_link(settings.bridge)
    if has_orphaned_device(settings.bridge, settings.port):
        remove_devices(settings.bridge)
        log.info("Removed the kernel data path of a router with another --port")
    host = _set_up_best_path(settings, name, tap, log, preloaded, default_mtu)
    if host.kernel is None and host.encryption.required:
        # Only the programs' links use ESP, and their devices are gone.
        discard_ipsec_state(log)
    if preloaded is not None and (host.kernel is None or host.kernel.loaded is not preloaded):
        preloaded.close()
    return host._replace(previous_mtu=bridge.mtu if bridge else None)


def _set_up_best_path(
    settings: Settings,
    name: PeerName,
    tap: int,
    log: logging.Logger,
    preloaded: LoadedPrograms | None,
    default_mtu: int,
) -> HostDatapath:
    encrypted = settings.encrypts or has_ipsec_state()
    if encrypted and not settings.fastdp:
        # The previous router's frames would leave unencrypted as soon as the IPsec state is removed.
        remove_devices(settings.bridge)
    encryption = plan_encryption(settings, log)
    if encryption.problem and has_ipsec_state():
        remove_devices(settings.bridge)
        discard_ipsec_state(log)
    refusal = _find_refusal(settings, encryption)
    if not refusal:
        mtu = settings.mtu or (_choose_auto_mtu(settings, encryption, log) if settings.mtu_auto else default_mtu)
        try:
            _set_up_bridge(settings, name, mtu, fast=True)
            return _set_up_programs(settings, tap, mtu, encryption, preloaded, log)
        except (KernelError, HostError) as error:
            refusal = str(error)
        try:
            _set_up_bridge(settings, name, mtu, fast=False)
            return _set_up_per_peer(settings, tap, mtu, encryption, refusal, log)
        except (KernelError, HostError) as error:
            refusal += f"; {error}"
    if settings.fastdp:
        log.warning("frames are carried over sleeve only: %s", refusal)
    mtu = settings.mtu or MAX_TAP_MTU
    if encryption.problem and not settings.trusted_subnets and settings.flow_cache != "off":
        # No host is trusted, so that the previous router's cleartext entries are not inherited.
        plan = EncryptionPlan(True, encryption.problem)
        try:
            _set_up_bridge(settings, name, mtu, fast=True)
            return _set_up_programs(settings, tap, mtu, plan, preloaded, log)._replace(problem=refusal)
        except (KernelError, HostError) as error:
            refusal += f"; {error}"
    _set_up_bridge(settings, name, mtu, fast=False)
    inherited = None if encrypted else find_inherited(f"{PREFIX}{settings.port + 1}")
    if inherited is None:
        # The previous router's devices would carry every frame a second time.
        remove_devices(settings.bridge)
    return HostDatapath(tap, None, mtu, encryption, problem=refusal if settings.fastdp else "", inherited=inherited)


def set_bridge_mtu(bridge: str, mtu: int) -> None:
    """Change the MTU of a bridge and of its data paths' ports. Raises HostError, OSError."""
    with Rtnetlink() as host:
        for port in list_bridge_ports(bridge):
            if port.name == TAP_NAME or is_external_vxlan(port) or is_per_peer_vxlan(port):
                host.set_mtu(port.index, mtu)
        host.set_mtu(socket.if_nametoindex(bridge), mtu)


def _set_up_programs(
    settings: Settings,
    tap: int,
    mtu: int,
    encryption: EncryptionPlan,
    preloaded: LoadedPrograms | None,
    log: logging.Logger,
) -> HostDatapath:
    """Set up the eBPF programs. Raises HostError, KernelError."""
    raise_memory_lock()
    kernel = _attach_programs(settings, mtu, preloaded)
    options = read_underlay_options(settings)
    if options.needs_program and (not encryption.required or settings.trusted_subnets or options.serves_esp):
        attach_ahead(kernel.offload, settings.peers)
    host = HostDatapath(tap, kernel, mtu, encryption)
    bypass_problem = host.enable_bypass(settings.bridge)
    if bypass_problem:
        log.warning("containers cannot bypass the bridge: %s", bypass_problem)
    return host


def _set_up_per_peer(
    settings: Settings, tap: int, mtu: int, encryption: EncryptionPlan, problem: str, log: logging.Logger
) -> HostDatapath:
    """Set up per-peer VXLAN, since the kernel accepts no program. Raises HostError, KernelError."""
    # Devices of the two kinds cannot share the UDP port.
    remove_vxlans(settings.bridge)
    remove_vxlan(settings.port + 1)
    if encryption.required:
        # The previous router's devices would carry frames unencrypted.
        remove_per_peer_vxlans()
    from fastdp.per_peer.devices import PerPeerDevices

    devices = PerPeerDevices(settings.bridge, TAP_NAME, mtu)
    devices.check_support(settings.port + 1)
    log.warning("the kernel carries frames between direct peers only, with a device for each: %s", problem)
    return HostDatapath(tap, None, mtu, encryption, devices, problem)


def _find_refusal(settings: Settings, encryption: EncryptionPlan) -> str:
    """Return why the kernel must not carry frames, or "" if it may."""
    if not settings.fastdp:
        return "--no-fastdp"
    if encryption.problem and not settings.trusted_subnets:
        return f"encrypted without ESP: {encryption.problem}"
    return ""


def _choose_auto_mtu(settings: Settings, encryption: EncryptionPlan, log: logging.Logger) -> int:
    """Return the MTU for `--mtu auto`."""
    underlays, esp = find_underlays(settings.peers), bool(encryption.required and not encryption.problem)
    mtu = choose_mtu(underlays, esp=esp)
    smallest = min((underlay.mtu for underlay in underlays), default="default route, of which there is none")
    log.info("MTU %d, chosen by the underlay's %s", mtu, smallest)
    fitting = min((fastdp_mtu(underlay, esp=esp) for underlay in underlays), default=mtu)
    if fitting < MIN_MTU:
        log.warning("sleeve will carry the frames: the underlay's MTU is too small for fastdp with any --mtu")
    elif fitting < mtu:
        log.warning("sleeve will carry the frames: fastdp needs --mtu %d here, which ends IPv6 in containers", fitting)
    return mtu


def _set_up_bridge(settings: Settings, name: PeerName, mtu: int, *, fast: bool) -> None:
    ensure_bridge(settings.bridge, format_peer_name(name), mtu)
    with as_host_error(f"unable to add {TAP_NAME} to {settings.bridge}"):
        join_bridge(settings.bridge, mtu, flood_unknown=not fast)


def _attach_programs(settings: Settings, mtu: int, preloaded: LoadedPrograms | None) -> AttachedPrograms:
    main_port = settings.port + 1

    @as_kernel_error()
    def create_device(port: int, prepare: Callable[[int], None] | None) -> int:
        remove_per_peer_vxlans()
        # A new host may have adopted the mesh's MTU since its start.
        bridge = get_link(settings.bridge)
        return ensure_vxlan(
            settings.bridge, port, bridge.mtu if bridge else mtu, floods=port == main_port, prepare=prepare
        )

    with as_host_error(f"unable to list the ports of {settings.bridge}"):
        existing = [port.external_port for port in list_bridge_ports(settings.bridge) if is_external_vxlan(port)]
    control = open_control(MAX_TAP_MTU)
    try:
        return AttachedPrograms(
            create_device, main_port, control, TAP_NAME, CONTROL_NAME, preloaded, filter(None, existing)
        )
    except BaseException:
        os.close(control)
        raise
