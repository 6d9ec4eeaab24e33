"""Recognises the VXLAN devices that carry a bridge's frames, which cached packets skip."""

from linux.netlink.rtnetlink import Link

TRANSMIT_PREFIX = "vethwe-w"


def is_tunnel(link: Link, bridge: int) -> bool:
    return link.kind == "vxlan" and (link.master == bridge or link.name.startswith(TRANSMIT_PREFIX))
