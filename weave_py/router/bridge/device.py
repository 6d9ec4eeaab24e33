"""Creates the bridge `weave`, or corrects an existing one.

Its MTU is at most 65521, the most that a TAP port accepts (Weave Net used 65535). It is always set explicitly, because
the bridge would otherwise adopt the MTU of its smallest port.
"""

import contextlib
import socket
from concurrent.futures import ThreadPoolExecutor
from enum import Enum
from ipaddress import IPv4Network, IPv6Network

from linux.errors import HostError, as_host_error
from linux.netlink.links import get_link
from linux.netlink.rtnetlink import Link, Rtnetlink
from linux.sysctl import tune_neighbours

# How often to check whether a deleted link has released its name; containers are cut off meanwhile.
_LINK_DELETION_POLL_S = 0.001
# This marks our routes, with a number that neither linux/rtnetlink.h nor iproute2's rt_protos assigns.
ROUTE_PROTOCOL = 87
Prefix = IPv4Network | IPv6Network

MAX_TAP_MTU = 65521
MIN_MTU = 576
DEFAULT_BRIDGE, DATAPATH = "weave", "datapath"
# Weave Net 2.8's capture port on the bridge, and the dummy device with which it raises the MTU.
_WEAVE_NET_DEVICES = ("vethwe-bridge", "vethwedu")
# The name prefixes of the veth pair of `weave attach-bridge`: its port on our bridge, and that on the other one.
JOINT_PREFIXES = ("vethwebl", "vethwebg")
# The common prefix "vethwe" would also match an operator's "vethweb1".
RESERVED_PREFIXES = ("vethwe-", "vethwepl", "vethwepg", "vethwedu", *JOINT_PREFIXES)
_MAX_NAME_LENGTH = 15


class BridgeType(Enum):
    """The kinds of bridge, with the names that `weave bridge-type` prints."""

    NONE = "none"
    BRIDGE = "bridge"
    FASTDP = "fastdp"
    BRIDGED_FASTDP = "bridged_fastdp"


def classify_devices(bridge_kind: str | None, datapath_kind: str | None) -> BridgeType:
    """Derive the type from the kinds of the two devices (None if missing). Raises HostError on a mismatch."""
    # A device of any other kind merely has the datapath's name.
    match bridge_kind, datapath_kind if datapath_kind == "openvswitch" else None:
        case None, None:
            return BridgeType.NONE
        case "bridge", None:
            return BridgeType.BRIDGE
        case "openvswitch", None:
            return BridgeType.FASTDP
        case "bridge", "openvswitch":
            return BridgeType.BRIDGED_FASTDP
    raise HostError("Inconsistent bridge state detected. Please do 'weave reset' and try again")


def is_weave_net_datapath(link: Link) -> bool:
    return (link.name, link.kind) == (DATAPATH, "openvswitch")


def get_bridge_type(bridge: str) -> BridgeType:
    """Return the type of this host's bridge. Raises HostError if its devices are inconsistent."""
    return classify_devices(*(None if link is None else link.kind for link in map(get_link, (bridge, DATAPATH))))


def get_bridge_mac(bridge: str) -> str | None:
    """Return the bridge's MAC address as text; None if it does not exist."""
    link = get_link(bridge)
    return None if link is None else link.mac


def ensure_bridge(name: str, mac: str, mtu: int) -> None:
    """Create or correct the bridge: up, with this MAC address and MTU. Raises HostError."""
    if not MIN_MTU <= mtu <= MAX_TAP_MTU:
        raise HostError(f"MTU {mtu} is out of range: choose one from {MIN_MTU} to {MAX_TAP_MTU}")
    if get_bridge_type(name) is BridgeType.FASTDP:
        raise HostError(
            'Existing bridge type "fastdp" is different than requested "bridge". '
            "Please do 'weave reset' and try again"
        )
    with as_host_error(f"unable to create bridge {name}"), Rtnetlink() as host:
        _disconnect_weave_net(host)
        link = host.get_link(name)
        if link is None:
            host.add_bridge(name, mac)
            link = host.get_link(name)
        if link is None:
            raise HostError(f"bridge {name} was removed meanwhile")
        # Setting the address flushes the host's neighbour entries, which interrupts traffic through Services.
        if link.mac != mac or _may_follow_ports(host, link):
            host.set_mac(link.index, mac)
        host.disable_stp_and_snooping(link.index)
        _pin_mtu(host, link, mtu)
        tune_neighbours(name)
        host.set_up(link.index)


def _may_follow_ports(host: Rtnetlink, bridge: Link) -> bool:
    """Return whether a bridge's MAC address may never have been set.

    It then follows a port's address, if there is one.
    """
    macs = {link.mac for link in host.list_links() if link.master == bridge.index}
    return not macs or bridge.mac in macs


def _pin_mtu(host: Rtnetlink, link: Link, mtu: int) -> None:
    """Set the MTU with an actual change, because only then does the kernel stop deriving it from the ports."""
    if link.mtu == mtu:
        # A larger MTU is used, since below 1280 bytes, the bridge would lose its IPv6 addresses.
        host.set_mtu(link.index, mtu + 1)
    host.set_mtu(link.index, mtu)


def _disconnect_weave_net(host: Rtnetlink) -> None:
    """Disconnect a 2.8 router's capture pair or datapath; beside our port, it would deliver every frame twice.

    The empty datapath remains, since 2.8 would otherwise refuse the bridge after a rollback. Its VXLAN ports are
    deleted because they hold the UDP ports that we need.
    """
    links = host.list_links()
    datapath = next(filter(is_weave_net_datapath, links), None)
    for link in links:
        is_datapath_vxlan = link.kind == "vxlan" and datapath is not None and link.master == datapath.index
        if is_datapath_vxlan or link.name in _WEAVE_NET_DEVICES:
            _delete_in_background(host, link.index)


def _delete_in_background(host: Rtnetlink, index: int) -> None:
    """Delete a link, and return as soon as its name and UDP port are free.

    The request itself then waits some 30 ms for RCU grace periods, and containers would be cut off for as long.
    """

    def delete_link() -> None:
        with Rtnetlink() as session:
            session.delete_link(index)

    thread = ThreadPoolExecutor(1)
    deletion = thread.submit(delete_link)
    thread.shutdown(wait=False)
    while host.get_link_by_index(index) is not None:
        with contextlib.suppress(TimeoutError):
            deletion.result(_LINK_DELETION_POLL_S)
            return


def pin_mac(bridge: str) -> None:
    """Pin a bridge's MAC address, which otherwise changes with its ports. Raises HostError."""
    with as_host_error(f"unable to pin the MAC address of {bridge}"), Rtnetlink() as host:
        link = host.get_link(bridge)
        if link is not None and link.kind == "bridge":
            host.set_mac(link.index, link.mac)


def join_bridges(bridge: str, other: str) -> None:
    """Connect another bridge to ours with a veth pair, so that both form one layer 2 network. Raises HostError."""
    our_port, their_port = (f"{prefix}{other}"[:_MAX_NAME_LENGTH] for prefix in JOINT_PREFIXES)
    with as_host_error(f"unable to join {bridge} and {other}"), Rtnetlink() as host:
        ours, theirs = _require_bridge(host, bridge), _require_bridge(host, other)
        if ours.index == theirs.index:
            raise HostError(f"{other} is the overlay's own bridge: name another one")
        if (taken := host.get_link(their_port)) and taken.master not in (None, theirs.index):
            raise HostError(f"{their_port} joins another bridge: give {other} a name that begins differently")
        if host.get_link(our_port) is None:
            host.add_veth(our_port, min(ours.mtu, theirs.mtu), their_port)
        for name, master in ((our_port, ours), (their_port, theirs)):
            index = socket.if_nametoindex(name)
            host.set_master(index, master.index)
            host.set_up(index)
        # The bridge would otherwise adopt the MTU of its smallest port.
        host.set_mtu(ours.index, ours.mtu)


def _require_bridge(host: Rtnetlink, name: str) -> Link:
    link = host.get_link(name)
    if link is None or link.kind != "bridge":
        raise HostError(f"{name} is not a bridge of this host")
    return link
