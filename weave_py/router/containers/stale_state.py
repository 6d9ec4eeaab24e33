"""Finds stored leases and DNS records that newly imported ports contradict. At the start, the ports win.

The state file may be an old copy, and containers may have changed while no router ran. One container has several
identifiers (a runtime's id, the name of its namespace, a Docker endpoint), so a holder that differs from the import's
identifier is not wrong by itself. The host's own addresses (`weave:…`) and reserved addresses are left alone.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from ipaddress import IPv6Address, ip_address, ip_interface

from weave_py.router.bridge.ports.discovery import AttachedContainer
from weave_py.router.bridge.ports.owners import HolderKind, Owner, classify_holder, is_container_id
from weave_py.router.bridge.ports.pod_port import derive_weave_net_port_name
from weave_py.shared.ipam.inet6 import extract_ipv4, ring_cidrs
from weave_py.shared.ipam.interfaces import Address, Cidr, Lease
from weave_py.shared.ipam.ranges import Subnet
from weave_py.shared.store.schema import OwnedCidrs

# A DNS record: hostname, container, address.
Record = tuple[str, str, str]
# Returns all identifiers of a container, given its `namespace`.
Identifiers = Callable[[str], Set[str]]

_POD = "pod:"


def find_stale_leases(
    owned: Mapping[str, Lease], attached: Sequence[AttachedContainer], universe: Subnet, identifiers: Identifiers
) -> list[tuple[str, Address]]:
    """Return the (holder, address) pairs to release before the addresses on the bridge are claimed."""
    holders = _index_holders(owned)
    confirmed: set[Address] = set()
    stale: set[Address] = set()
    in_use = {user: {Cidr.parse(text).addr for text in ring_cidrs(user.cidrs, universe)} for user in attached}
    on_bridge = {address for addresses in in_use.values() for address in addresses}
    for container, addresses in in_use.items():
        leased = addresses & holders.keys()
        own = {address for address in leased if _may_hold(holders[address], address, container, identifiers)}
        confirmed |= own
        needs_lease = container.owner not in (Owner.HOST, Owner.OTHER)
        # A container with none of its own leases is newer than the state. Otherwise a further address that is leased
        # to no container is a reservation, such as a floating address.
        newer = bool(addresses) and not own and needs_lease
        stale.update(address for address in leased if newer or owned[holders[address]].is_container)
        if newer and container.ident in owned:
            stale.update(cidr.addr for cidr in owned[container.ident].cidrs if cidr.addr not in on_bridge)
    stale -= confirmed
    return [
        (holder, ip)
        for ip, holder in holders.items()
        if ip in stale and classify_holder(holder, ip) is not HolderKind.HOST
    ]


def find_stale_names(
    records: Iterable[Record],
    owned: Mapping[str, Lease],
    attached: Sequence[AttachedContainer],
    identifiers: Identifiers,
) -> list[Record]:
    """Return the records whose address is on the bridge, but in another container than they were registered for.

    `owned` has the stored leases. The records of Kubernetes pods are checked against the cluster instead.
    """
    holders = _index_holders(owned)
    users: dict[Address, list[AttachedContainer]] = {}
    for container in attached:
        for text in container.cidrs:
            users.setdefault(ip_interface(text).ip, []).append(container)
    attached_idents = {container.ident for container in attached}

    def is_stale(owner: str, address: Address) -> bool:
        if classify_holder(owner, address) is HolderKind.HOST or owner.startswith(_POD) or address not in users:
            return False
        holder = holders.get(extract_ipv4(address) if isinstance(address, IPv6Address) else address)
        # A record under any label would have ended with the lease. Only Docker's leases do not name the container.
        if holder is not None and (owner in (holder, *attached_idents) or not is_container_id(owner)):
            return False
        return not any(_is_identifier(owner, container, identifiers) for container in users[address])

    return [record for record in records if is_stale(record[1], ip_address(record[2]))]


def _index_holders(owned: Mapping[str, Lease]) -> dict[Address, str]:
    return {cidr.addr: ident for ident, lease in owned.items() for cidr in lease.cidrs}


def _may_hold(holder: str, address: Address, container: AttachedContainer, identifiers: Identifiers) -> bool:
    """Return whether this holder's lease can be the one through which a container got the address."""
    kind = classify_holder(holder, address)
    if kind is HolderKind.ANONYMOUS:
        return True
    if kind is HolderKind.ENDPOINT:
        return container.owner is Owner.DOCKER
    return container.port == derive_weave_net_port_name(holder) or _is_identifier(holder, container, identifiers)


def _is_identifier(ident: str, container: AttachedContainer, identifiers: Identifiers) -> bool:
    # A pod's further interfaces are `container@interface`.
    if ident in (container.ident, container.ident.partition("@")[0]):
        return True
    return container.owner is not Owner.HOST and ident in identifiers(container.namespace)


def list_lease_mismatches(owned: Mapping[str, OwnedCidrs], attached: Iterable[AttachedContainer]) -> list[str]:
    """Describe each address that is only in the stored leases, or only on this host.

    Only addresses are compared, because a scan and the runtime have different names for a container.
    """
    leased = {ip_interface(cidr).ip: ident for ident, lease in owned.items() for cidr in lease.cidrs}
    in_use = {ip_interface(cidr).ip: user.ident for user in attached for cidr in user.cidrs if ":" not in cidr}
    return sorted(
        [f"{ip} is in use here by {ident}, but had no holder" for ip, ident in in_use.items() if ip not in leased]
        + [f"{ip} belongs to {ident}, which is not on this host" for ip, ident in leased.items() if ip not in in_use]
    )
