"""Containers whose frames bypass the bridge: lists the ports that are marked for it, and removes the programs.

A program of the fast data path takes frames for single known addresses directly from the container's port, and puts
arriving ones into the container, without this host's packet rules. All other frames use the bridge. The mark is the
port's alias, so it lasts as long as the port, whatever router runs.
"""

import errno

from linux.netlink.iproute import IPRoute
from linux.netlink.links import ports

MARK = "weave-bypass"
# The interface's ingress as a tc number; and the name of `fastdp.anti_spoofing`'s program in `tc filter show`.
_INGRESS, _GUARD = 0xFFFFFFF2, "source"


def wanted(bridge: str) -> list[int]:
    """The indices of the ports that are marked for bypass."""
    return [port.index for port in ports(bridge) if port.alias == MARK]


def remove_programs(bridge: str) -> None:
    """Remove the bypass program from these ports; the guard of a pod's port stays. Raises OSError."""
    passing = wanted(bridge)
    if not passing:
        return
    with IPRoute() as ip:
        for index in passing:
            try:
                for found in ip.get_filters(index=index, parent=_INGRESS):
                    options = found.get_attr("TCA_OPTIONS")
                    if options is not None and options.get_attr("TCA_BPF_NAME") != _GUARD:
                        ip.tc("del-filter", "bpf", index, parent=_INGRESS, info=found["info"])
            except OSError as error:
                # There was no program, or the container ended.
                if error.errno not in (errno.EINVAL, errno.ENOENT, errno.ENODEV):
                    raise
