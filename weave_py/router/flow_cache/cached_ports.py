"""Selects the bridge ports that the flow cache may serve, and removes its programs.

A cached packet goes straight into the container. It passes neither the port's qdisc and filters, nor the veth's check
of its size, nor the driver's XDP hook in the container. Where it is redirected across the veth instead, Linux skips
generic XDP. A port on which any of these has an effect therefore keeps the full path.
"""

import contextlib
from collections.abc import Set

from fastdp.anti_spoofing import PROGRAM as ANTI_SPOOFING
from fastdp.inherited import stop_caching
from fastdp.offload_filters import FILTER_NAME, detach_offload, list_foreign_programs, list_underlays
from linux.bpf.syscall import BpfError
from linux.errors import as_host_error
from linux.ethtool import has_checksum_offload
from linux.netlink.links import list_links
from linux.netlink.rtnetlink import Link, Rtnetlink
from linux.netlink.traffic_control import EGRESS, INGRESS, TrafficControl
from linux.nft.wire import NftError
from weave_py.router.bridge import bypass
from weave_py.router.bridge.ports.multicast_filter import is_port_filter
from weave_py.router.flow_cache import conntrack_rules

# The root qdisc of a veth, the same while it is down, and the qdisc of our filters.
OWN_QDISCS = frozenset(("noqueue", "noop", "clsact"))


def leads_to_container(link: Link, bridge: int) -> bool:
    """Return whether an interface is a port of the bridge with its veth peer in another namespace."""
    return link.master == bridge and link.peer is not None and link.peer_nsid is not None


def find_transmit_setting(link: Link, qdiscs: Set[str]) -> str:
    """Return what an interface with these kinds of qdiscs does to each packet that it sends, or ""."""
    if foreign := sorted(qdiscs - OWN_QDISCS):
        return f"the qdisc {foreign[0]}"
    # This fails if the interface has just gone.
    with contextlib.suppress(OSError):
        if not has_checksum_offload(link.name):
            return "no checksum offload"
    return ""


def find_shared_setting(filters: TrafficControl, link: Link, bridge: int, qdiscs: Set[str]) -> str:
    """Return what the bridge or one of its VXLAN devices does to the packets of all ports, or "". Raises OSError."""
    if link.index != bridge:
        return find_transmit_setting(link, qdiscs) if link.kind == "vxlan" and link.master == bridge else ""
    # A mirror on a promiscuous bridge gets all of its frames.
    foreign = [entry for entry in filters.list_filters(bridge, INGRESS) if entry.name != FILTER_NAME]
    return f"the tc filter {foreign[0].name or foreign[0].kind}" if foreign else ""


def has_foreign_ingress(filters: TrafficControl, index: int) -> bool:
    """Return whether another tool's filter or program must see what an interface receives. Raises OSError."""
    has_filter = any(entry.name != FILTER_NAME for entry in filters.list_filters(index, INGRESS))
    return has_filter or bool(list_foreign_programs(index, "ingress"))


def find_obstacle(host: Rtnetlink, filters: TrafficControl, port: Link, qdiscs: Set[str], bridge_mtu: int) -> str:
    """Return why a container's port with these kinds of qdiscs keeps the full path, or "". Raises OSError."""
    if port.alias == bypass.MARK:
        return "it bypasses the bridge"
    if not port.up:
        return "it is down"
    if setting := find_transmit_setting(port, qdiscs):
        return f"it has {setting}"
    for entry in (*filters.list_filters(port.index, INGRESS), *filters.list_filters(port.index, EGRESS)):
        if entry.name not in (FILTER_NAME, ANTI_SPOOFING) and not is_port_filter(entry):
            return f"it has the tc filter {entry.name or entry.kind}"
    if programs := list_foreign_programs(port.index, "ingress") + list_foreign_programs(port.index, "egress"):
        return f"it has the tcx program {programs[0]}"
    inner = None
    if port.peer is not None and port.peer_nsid is not None:
        # This fails if the container has just ended.
        with contextlib.suppress(OSError):
            inner = host.get_link_in_namespace(port.peer, port.peer_nsid)
    if inner and inner.has_xdp:
        return "the container has an XDP program"
    if (mtu := min(port.mtu, (inner or port).mtu)) < bridge_mtu:
        return f"its MTU {mtu} is below the bridge's"
    return ""


def remove_flow_cache(bridge: str) -> list[str]:
    """Remove the programs and rules, and return the names of the interfaces that had programs. Raises HostError.

    The conntrack setting stays, since connections that were cached may need it until they end.
    """
    with as_host_error("unable to remove the flow cache", NftError):
        links = list_links()
        master = next((link.index for link in links if link.name == bridge), -1)
        # The programs on VXLAN devices also serve direct routing.
        ours = [link for link in links if master in (link.index, link.master) and link.kind != "vxlan"]
        # Without its programs a port would deliver the copies that renew lifetimes, so the flows end first. A router
        # without the right to use eBPF cannot do that.
        for index in (*(link.index for link in links if link.kind == "vxlan"), *list_underlays()):
            with contextlib.suppress(BpfError):
                stop_caching(index)
        names = [link.name for link in ours if detach_offload(link.index)]
        conntrack_rules.ensure_chains({})
    return names
