"""Finds the packet sockets that capture a bridge's frames, as that of tcpdump does. Source: packet(7), proc_net(5)."""

from pathlib import Path

from linux.netlink.links import get_link, get_link_by_index
from weave_py.bridge.tunnels import TRANSMIT_PREFIX

_SOCKETS = Path("/proc/thread-self/net/packet")
_ALL_PROTOCOLS, _IP_PROTOCOLS, _ALL_INTERFACES = "0003", ("0800", "86dd"), 0


def find_captured_interface(bridge: str) -> str:
    """Return the bridge, port or transmit device that is captured, `any` for all interfaces, or "". Raises OSError."""
    # A kernel without packet sockets lacks the file.
    rows = [line.split() for line in _SOCKETS.read_text().splitlines()[1:]] if _SOCKETS.exists() else []
    bound = {(row[3], int(row[4])) for row in rows if row[5] == "1"}
    for index in sorted(index for protocol, index in bound if protocol == _ALL_PROTOCOLS):
        if index == _ALL_INTERFACES:
            return "any"
        if (link := get_link_by_index(index)) is not None:
            master = get_link_by_index(link.master) if link.master else None
            if bridge in (link.name, master and master.name) or link.name.startswith(TRANSMIT_PREFIX):
                return link.name
    # A socket for one protocol gets only what the host receives, which includes all frames of a promiscuous bridge.
    listened = {index for protocol, index in bound if protocol in _IP_PROTOCOLS}
    if listened and (link := get_link(bridge)) and link.is_promiscuous and listened & {_ALL_INTERFACES, link.index}:
        return bridge
    return ""
