"""Finds stored leases and names that the containers on the bridge contradict. At the start, the bridge wins.

The state file may be an old copy, and containers may have changed while no router ran. One container has several
identifiers (a runtime's id, the name of its namespace, a Docker endpoint), so a holder that differs from the scan's
identifier is not wrong by itself. The host's own addresses (`weave:…`) and reserved addresses are left alone.
"""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from ipaddress import IPv6Address, ip_address, ip_interface

from weave_py.host.containers.discovery import EXPOSED, Attached
from weave_py.ipam.inet6 import ring_cidrs, ring_number
from weave_py.ipam.interfaces import Address, Cidr, Owned
from weave_py.ipam.ranges import Subnet

# Hostname, container, address.
Name = tuple[str, str, str]
# All identifiers of the network namespace at a path (`weave_py.host.containers.discovery.identifiers`).
Identifiers = Callable[[str], Set[str]]

_HOST, _ENDPOINT, _POD = "weave:", "docker:", "pod:"
# The prefixes of ports made by `weave attach` or the CNI plugin, and by Docker's plugin.
_ATTACHED_PORT, _DOCKER_PORT = "vethwepl", "vethwl"
# Weave Net names a pod's port after this many digits of its id.
_PORT_DIGITS = 7
_RUNTIME_ID = re.compile(r"[0-9a-f]{64}")


def find_stale_leases(
    owned: Mapping[str, Owned], found: Sequence[Attached], universe: Subnet, identifiers: Identifiers
) -> list[tuple[str, Address]]:
    """The (holder, address) pairs to release before the addresses on the bridge are claimed."""
    holders = _index_holders(owned)
    in_use = {one: [Cidr.parse(text).addr for text in ring_cidrs(one.cidrs, universe)] for one in found}
    on_bridge = {address for addresses in in_use.values() for address in addresses}
    confirmed = {
        one: {each for each in addresses if each in holders and _may_hold(holders[each], each, one, identifiers)}
        for one, addresses in in_use.items()
    }
    stale: set[Address] = set()
    for one, addresses in in_use.items():
        # A container with none of its own leases is newer than the state. Otherwise a further address that is leased
        # to no container is a reservation, such as a floating address.
        newer = bool(addresses) and not confirmed[one] and one.port.startswith((_ATTACHED_PORT, _DOCKER_PORT))
        stale.update(each for each in addresses if each in holders and (newer or owned[holders[each]].is_container))
        if newer and one.ident in owned:
            stale.update(cidr.addr for cidr in owned[one.ident].cidrs if cidr.addr not in on_bridge)
    stale = stale.difference(*confirmed.values())
    return [(holder, each) for each, holder in holders.items() if each in stale and not holder.startswith(_HOST)]


def find_stale_names(
    names: Iterable[Name], owned: Mapping[str, Owned], found: Sequence[Attached], identifiers: Identifiers
) -> list[Name]:
    """The names whose address is on the bridge, but in another container than the one they were registered for.

    `owned`: the stored leases. Names of Kubernetes pods are checked against the cluster instead.
    """
    holders = _index_holders(owned)
    users: dict[Address, list[Attached]] = {}
    for one in found:
        for text in one.cidrs:
            users.setdefault(ip_interface(text).ip, []).append(one)
    attached = {one.ident for one in found}

    def is_stale(container: str, address: Address) -> bool:
        if container.startswith((_HOST, _POD)) or address not in users:
            return False
        holder = holders.get(ring_number(address) if isinstance(address, IPv6Address) else address)
        # A name under any label would have ended with the lease. Only Docker's leases do not name the container.
        if holder is not None and (container in (holder, *attached) or not _RUNTIME_ID.fullmatch(container)):
            return False
        return not any(_is_identifier(container, one, identifiers) for one in users[address])

    return [name for name in names if is_stale(name[1], ip_address(name[2]))]


def _index_holders(owned: Mapping[str, Owned]) -> dict[Address, str]:
    return {cidr.addr: ident for ident, each in owned.items() for cidr in each.cidrs}


def _may_hold(holder: str, address: Address, one: Attached, identifiers: Identifiers) -> bool:
    """Whether a lease of this holder can be the one by which a container got the address."""
    if holder == str(address):
        return True
    if holder.startswith(_ENDPOINT):
        return one.port.startswith(_DOCKER_PORT)
    return one.port == _ATTACHED_PORT + holder[:_PORT_DIGITS] or _is_identifier(holder, one, identifiers)


def _is_identifier(ident: str, one: Attached, identifiers: Identifiers) -> bool:
    # A pod's further interfaces are `container@interface`.
    if ident in (one.ident, one.ident.partition("@")[0]):
        return True
    return one.ident != EXPOSED and ident in identifiers(one.namespace)
