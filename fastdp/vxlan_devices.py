"""Recognises and deletes VXLAN devices, including those that a router without eBPF has left (`fastdp.per_peer`)."""

from linux.errors import as_host_error
from linux.netlink.links import list_links
from linux.netlink.rtnetlink import Link, Rtnetlink

PER_PEER_PREFIX, PER_PEER_ALIAS_PREFIX = "vxlan-p", "weave "


def is_per_peer_vxlan(link: Link) -> bool:
    has_name = link.name.startswith(PER_PEER_PREFIX)
    return link.kind == "vxlan" and has_name and link.alias.startswith(PER_PEER_ALIAS_PREFIX)


def remove_per_peer_vxlans() -> list[str]:
    """Delete all per-peer devices, and return their names. Raises HostError."""
    with as_host_error("unable to list VXLAN devices"):
        names = [link.name for link in list_links() if is_per_peer_vxlan(link)]
    for name in names:
        delete_device(name)
    return names


def delete_device(name: str) -> None:
    """Delete a device, if it exists. Raises HostError."""
    with as_host_error(f"unable to remove {name}"), Rtnetlink() as host:
        if device := host.get_link(name):
            host.delete_link(device.index)
