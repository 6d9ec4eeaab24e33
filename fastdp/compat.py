"""Takes over what releases up to 0.3.0 have left in the kernel. Each part names the last release that needs it."""

from collections import Counter
from collections.abc import Mapping

from fastdp.anti_spoofing import program_name
from fastdp.maps import KEY, KernelPathKind, KernelRoute
from fastdp.offload_maps import NO_KERNEL_LINK, restrict_to_accepting
from linux.bpf import tc
from linux.bpf.syscall import BpfMap

# The programs that 0.2.0 has on the underlay and on the bridge.
OLDER_LINK_IN, OLDER_HOST_IN = "underlay_in", "weave_host_in"
# The offload's maps that 0.3.0 lacks. They are created when its other maps are adopted.
NEWER_MAPS = ("tunnels", "bulk_flows", "terms", "revocations")


def retire_offload_maps(inherited: Mapping[str, BpfMap]) -> BpfMap | None:
    """Stop the programs of 0.2.0, whose maps have another layout, from sending, and close these maps.

    If peers may still be routing directly to those programs, their map `links` stays open and is returned.
    """
    kept = None
    if links := inherited.get("links"):
        for short_id, link in links.read_nonzero().items():
            links.set(KEY.pack(short_id), accepting := restrict_to_accepting(link))
            if accepting != NO_KERNEL_LINK:
                kept = links
    for bpf_map in inherited.values():
        if bpf_map is not kept:
            bpf_map.close()
    return kept


def remove_first_filters(device: int, *, keep: str) -> None:
    """Remove a VXLAN device's first tc filters, except those named `keep`. Raises OSError.

    0.1.0 puts its data path or ARP suppression there, and replaces our filters after a rollback.
    """
    for direction in tc.PARENTS:
        filters = tc.list_filters(device, direction)
        if any(entry.priority == tc.FIRST_PRIORITY and entry.name != keep for entry in filters):
            tc.detach(device, direction, tc.FIRST_PRIORITY)


def remove_first_bypass(port: int) -> None:
    """Remove the bypass program of 0.1.0, which has the place of the port's anti-spoofing filter. Raises OSError."""
    program = tc.get_program_id(port, "ingress", tc.FIRST_PRIORITY)
    if program is not None and program_name(program) == "bypass":
        tc.detach(port, "ingress", tc.FIRST_PRIORITY)


def find_unmarked_neighbours(routes: Mapping[int, KernelRoute]) -> list[int]:
    """Return the short ids of neighbours whose routes lack `is_neighbour`, which the first build of 0.1.0 did not set.

    Only neighbours had a transmit device, and a relayed peer shares its next hop with the entry of its relay.
    """
    if any(route.is_neighbour for route in routes.values()):
        return []
    users = Counter(route.next_hop for route in routes.values())
    return [
        short_id
        for short_id, route in routes.items()
        if route.kind is KernelPathKind.FAST and (route.tx_ifindex or users[route.next_hop] == 1)
    ]
