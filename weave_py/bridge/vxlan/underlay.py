"""Removes the program for direct routing and VXLAN encapsulation from the underlay's interfaces."""

import contextlib

from fastdp import offload_filters
from fastdp.inherited import clear_underlay_links
from fastdp.offload_filters import detach_offload, has_offload
from linux.bpf.syscall import BpfError
from linux.errors import as_host_error
from linux.netlink.links import list_links


def remove_programs(bridge: str) -> list[str]:
    """Remove the program from all interfaces but a bridge and its ports; return a phrase for each. Raises HostError.

    A tc filter is found by its name, which needs no right to use eBPF. Its qdisc stays while the bridge exists, since
    deleting one drops the interface's packets for a moment.
    """
    with as_host_error("unable to remove the BPF program for direct routing"):
        links = list_links()
        master = next((link.index for link in links if link.name == bridge), -1)
        underlays = [link for link in links if master not in (link.index, link.master) and has_offload(link.index)]
        for link in underlays:
            # The programs on containers' ports would otherwise use the links until their leases end, which is all
            # that a router without the right to use eBPF can rely on.
            with contextlib.suppress(BpfError):
                clear_underlay_links(link.index)
            if master == -1:
                detach_offload(link.index)
            else:
                offload_filters.remove_programs(link.index)
        return [f"the BPF program on {link.name}" for link in underlays]
