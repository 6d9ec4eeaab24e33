"""Prepares a host for Weave Net 2.8: removes our devices and rules, keeps the bridge and containers' interfaces.

What takes time is done while the router still carries frames (`complete_frames`), the rest after its end (`hand_back`).

Our VXLAN devices have the names and the UDP port of 2.8's own, and they and our packet rules go on working when the
router ends. 2.8 finds and uses the bridge, its addresses and the containers' veths. With the bridge type `bridge` it
sends captured frames unchanged, so containers must compute checksums themselves instead of leaving that to the device.
"""

import contextlib
import ctypes
import fcntl
import socket
import struct
from dataclasses import dataclass
from functools import partial

from linux import netns
from linux.errors import HostError
from linux.netlink.links import ports
from linux.nft import readback
from linux.nft.ruleset import Transaction
from linux.nft.wire import NftError
from weave_py.host.bridge.device import BridgeType, bridge_type, error_text
from weave_py.host.bridge.expose import remove_derived
from weave_py.host.containers.discovery import containers, is_container_port, unseen
from weave_py.host.firewall import rules
from weave_py.host.vxlan import per_peer as peer_vxlan
from weave_py.host.vxlan.external import remove_vxlans

_SIOCETHTOOL = 0x8946
_ETHTOOL_STXCSUM = 0x17
_IFREQ = struct.Struct("16sP16x")


@dataclass(frozen=True, slots=True)
class Completed:
    """The bridge's ports whose containers were looked at, and lines about what was done and what is left."""

    ports: frozenset[str] = frozenset()
    lines: tuple[str, ...] = ()


def hand_back(bridge: str, proc: str = "/proc", before: Completed | None = None) -> list[str]:
    """Hand back, with no router running; returns lines about what was done and what is left. Raises HostError.

    `before`: the result of `complete_frames`, if that was called. It is called again if there are new containers.
    """
    devices = *remove_vxlans(bridge), *peer_vxlan.remove_all(bridge)
    done = [f"removed {address}" for address in remove_derived(bridge)]
    done += [f"removed {name}" for name in (*devices, *rules.remove(), *_remove_policy())]
    if before is None or not _ports(bridge) <= before.ports:
        before = complete_frames(bridge, proc)
    return [*done, *before.lines]


def complete_frames(bridge: str, proc: str = "/proc") -> Completed:
    """Make containers compute their checksums, which harms nobody else. Raises HostError."""
    if bridge_type(bridge) is not BridgeType.BRIDGE:
        # Nothing to prepare, or a datapath that completes the frames itself.
        return Completed(_ports(bridge))
    done, present = [], _ports(bridge)
    try:
        checksums_in_software(bridge)
        found = containers(bridge, proc)
        for one in found:
            # The container may end meanwhile.
            with contextlib.suppress(HostError, OSError):
                netns.inside(one.namespace, partial(checksums_in_software, one.interface))
                done.append(f"checksums of container {one.ident} are computed in software")
    except OSError as error:
        raise HostError(f"unable to change {bridge}: {error_text(error)}") from error
    for port in unseen(bridge, found):
        done.append(f"unable to find the container behind {port}: run 'ethtool -K eth0 tx off' in it")
    done.append("the device 'datapath' is missing: start Weave Net with --no-fastdp (WEAVE_NO_FASTDP=1)")
    return Completed(present, tuple(done))


def _ports(bridge: str) -> frozenset[str]:
    return frozenset(port.name for port in ports(bridge) if is_container_port(port))


def checksums_in_software(interface: str) -> None:
    """Make an interface of the calling thread's namespace send complete frames. Raises OSError."""
    value = struct.pack("II", _ETHTOOL_STXCSUM, 0)
    buffer = ctypes.create_string_buffer(value, len(value))
    request = _IFREQ.pack(interface.encode(errors="surrogateescape"), ctypes.addressof(buffer))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        fcntl.ioctl(sock, _SIOCETHTOOL, request)


def _remove_policy() -> list[str]:
    """Remove the tables of network policy, since weave-npc is replaced, too."""
    try:
        present = [name for name in rules.POLICY_TABLES if name in readback.tables()]
        for name in present:
            with Transaction(name) as change:
                change.delete_table()
    except (NftError, OSError) as error:
        raise HostError(f"unable to remove the tables of network policy: {error}") from error
    return [f"table inet {name}" for name in present]
