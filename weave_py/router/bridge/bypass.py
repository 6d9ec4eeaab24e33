"""Bridge bypass: lists the container ports that are marked for it, and detaches its eBPF programs.

A program of the fast data path takes unicast frames for known addresses directly from the container's port, and
delivers arriving ones into the container, without this host's firewall rules. All other frames use the bridge. The mark
is the port's alias, so it lasts as long as the port, whichever router runs.
"""

import errno

from linux.bpf import tc
from linux.netlink.links import list_bridge_ports

MARK = "weave-bypass"
# The tc filter name of the program in `fastdp.anti_spoofing`.
_ANTI_SPOOFING_FILTER = "source"


def list_bypass_ports(bridge: str) -> list[int]:
    """Return the indices of the ports that are marked for bypass."""
    return [port.index for port in list_bridge_ports(bridge) if port.alias == MARK]


def remove_programs(bridge: str) -> None:
    """Detach the bypass program from the marked ports; a pod's anti-spoofing filter stays. Raises OSError."""
    for index in list_bypass_ports(bridge):
        try:
            for entry in tc.list_filters(index, "ingress"):
                if entry.name != _ANTI_SPOOFING_FILTER:
                    tc.detach(index, "ingress", entry.priority)
        except OSError as error:
            # There was no program, or the container has exited.
            if error.errno not in (errno.EINVAL, errno.ENOENT, errno.ENODEV):
                raise
