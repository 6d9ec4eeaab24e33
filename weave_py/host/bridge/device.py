"""The bridge `weave`: creates it, or corrects an existing one.

The MTU is 65521, the most that a TAP port accepts (Weave Net had 65535). It is always set explicitly, else the bridge
would take the MTU of its smallest port.
"""

import contextlib
import os
from concurrent.futures import ThreadPoolExecutor
from enum import Enum

from linux.errors import HostError
from linux.netlink.iproute import IPRoute
from linux.netlink.links import by_name
from linux.netlink.rtnetlink import Link, Rtnetlink
from linux.sysctl import tune_neighbours

MAX_TAP_MTU = 65521
MIN_MTU = 576
DATAPATH = "datapath"
# Weave Net 2.8's capture port on the bridge, and the dummy device by which it raises the MTU.
_OLD_PAIR, _OLD_SPACER = "vethwe-bridge", "vethwedu"
# Prefixes of the veth pair of `weave attach-bridge`: its port on our bridge, and that on the other one.
JOINT = ("vethwebl", "vethwebg")
_NAME_SIZE = 15
_DELETED_POLL_S = 0.001


class BridgeType(Enum):
    """Kinds of bridge, with the names that `weave bridge-type` prints."""

    NONE = "none"
    BRIDGE = "bridge"
    FASTDP = "fastdp"
    BRIDGED_FASTDP = "bridged_fastdp"


def classify(bridge_kind: str | None, datapath_kind: str | None) -> BridgeType:
    """The type, from the kinds of the two devices (None if missing). Raises HostError for a mixture."""
    match bridge_kind, datapath_kind:
        case None, None:
            return BridgeType.NONE
        case "bridge", None:
            return BridgeType.BRIDGE
        case "openvswitch", None:
            return BridgeType.FASTDP
        case "bridge", "openvswitch":
            return BridgeType.BRIDGED_FASTDP
    raise HostError("Inconsistent bridge state detected. Please do 'weave reset' and try again")


def bridge_type(bridge: str, datapath: str = DATAPATH) -> BridgeType:
    """The type of this host's bridge. Raises HostError for a mixture."""
    found = [by_name(name) for name in (bridge, datapath)]
    return classify(*(None if link is None else link.kind for link in found))


def bridge_mac(bridge: str) -> str | None:
    """The MAC address of an existing bridge, as text; None if there is none."""
    link = by_name(bridge)
    return None if link is None else link.mac


def ensure_bridge(name: str, mac: str, mtu: int) -> None:
    """Create or correct the bridge: up, with this MAC address and MTU (octets). Raises HostError."""
    if not MIN_MTU <= mtu <= MAX_TAP_MTU:
        raise HostError(f"MTU {mtu} is out of range: choose one from {MIN_MTU} to {MAX_TAP_MTU}")
    if bridge_type(name) is BridgeType.FASTDP:
        raise HostError(
            'Existing bridge type "fastdp" is different than requested "bridge". '
            "Please do 'weave reset' and try again"
        )
    try:
        with Rtnetlink() as host:
            _unplug_old(host)
            link = host.link(name)
            if link is None:
                host.add_bridge(name, mac)
                link = host.link(name)
            if link is None:
                raise HostError(f"bridge {name} was removed meanwhile")
            # Set the address even if it is right: otherwise it would follow the ports.
            host.set_mac(link.index, mac)
            host.forward_at_once(link.index)
            _fix_mtu(host, link, mtu)
            tune_neighbours(name)
            host.set_up(link.index)
    except OSError as error:
        raise HostError(f"unable to make bridge {name}: {error_text(error)}") from error


def _fix_mtu(host: Rtnetlink, link: Link, mtu: int) -> None:
    """Set the MTU by a real change: only then the kernel stops deriving it from the ports."""
    if link.mtu == mtu:
        host.set_mtu(link.index, mtu - 1)
    host.set_mtu(link.index, mtu)


def _unplug_old(host: Rtnetlink) -> None:
    """Disconnect a 2.8 router's capture pair or datapath: with it and our port every frame would arrive twice.

    The datapath remains, empty, since 2.8 would otherwise refuse the bridge if it came back. Its VXLAN ports are
    removed because they hold the UDP ports that we need.
    """
    found = host.links()
    datapath = next((link for link in found if link.name == DATAPATH), None)
    for link in found:
        vxlan = link.kind == "vxlan" and datapath is not None and link.master == datapath.index
        if vxlan or link.name in (_OLD_PAIR, _OLD_SPACER):
            _delete_quickly(host, link.index)


def _delete_quickly(host: Rtnetlink, index: int) -> None:
    """Delete a link, and return as soon as its name and UDP port are free.

    The request itself takes some 30 ms more, until no processor can refer to the link; containers would wait as long.
    """

    def delete() -> None:
        with Rtnetlink() as own:
            own.delete_link(index)

    thread = ThreadPoolExecutor(1)
    deletion = thread.submit(delete)
    thread.shutdown(wait=False)
    while host.link_at(index) is not None:
        with contextlib.suppress(TimeoutError):
            deletion.result(_DELETED_POLL_S)
            return


def bridge_mtu(bridge: str) -> int:
    """The bridge's MTU. Raises HostError if there is no bridge."""
    link = by_name(bridge)
    if link is None:
        raise HostError(f"bridge {bridge} does not exist: is the router running?")
    return link.mtu


def pin_mac(bridge: str) -> None:
    """Fix a bridge's MAC address, which otherwise changes with its ports. Raises HostError."""
    try:
        with Rtnetlink() as host:
            link = host.link(bridge)
            if link is not None and link.kind == "bridge":
                host.set_mac(link.index, link.mac)
    except OSError as error:
        raise HostError(f"unable to keep the MAC of {bridge}: {error_text(error)}") from error


def join_bridges(bridge: str, other: str) -> None:
    """Connect another bridge with ours by a veth pair, so that its containers are on the same layer 2.

    Raises HostError.
    """
    ours, theirs = (f"{prefix}{other}"[:_NAME_SIZE] for prefix in JOINT)
    try:
        with IPRoute() as ip:
            mine, foreign = by_name(bridge), by_name(other)
            for name, link in ((bridge, mine), (other, foreign)):
                if link is None or link.kind != "bridge":
                    raise HostError(f"{name} is no bridge of this host")
            assert mine is not None and foreign is not None, "looked at above"
            if by_name(ours) is None:
                mtu = min(mine.mtu, foreign.mtu)
                ip.link("add", ifname=ours, kind="veth", mtu=mtu, peer={"ifname": theirs, "mtu": mtu})
            for name, master in ((ours, mine), (theirs, foreign)):
                index = ip.link_lookup(ifname=name)[0]
                ip.link("set", index=index, master=master.index, state="up")
            # The bridge would otherwise take the MTU of its smallest port.
            ip.link("set", index=mine.index, mtu=mine.mtu)
    except OSError as error:
        raise HostError(f"unable to join {bridge} and {other}: {error_text(error)}") from error


def error_text(error: Exception) -> str:
    """The kernel's text for an error."""
    code = getattr(error, "code", None) or getattr(error, "errno", None)
    return os.strerror(code) if isinstance(code, int) else str(error)
