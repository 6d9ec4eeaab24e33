"""Decides when `weave attach`, `detach`, `expose` and `hide` take and release a lease.

Invariant: a lease begins before its address is put on an interface, and ends only when no interface depends on it.

A command adds addresses only inside `LeaseHolder.acquire`, and calls `LeaseHolder.release` after it has removed some.
Whether a lease then ends is read from the interfaces, never inferred from what the command has done. Both steps hold
the holder's lock, so nobody else adds an address between that reading and the release. A command that is killed
or cannot read the interfaces leaves at most an unused lease, which the next `detach` or `hide` releases.

A lease covers an IP address with any prefix, and the IPv6 address that is derived from it.
"""

import contextlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from ipaddress import ip_interface
from typing import NamedTuple

from linux import netns
from linux.errors import HostError, as_host_error
from linux.netlink.links import list_addresses, list_links
from mesh.base.text import sanitise_text
from weave_py.bridge.expose import list_bridge_addresses
from weave_py.bridge.find import find_bridge
from weave_py.bridge.ports.discovery import INODE_PREFIX, list_target_identifiers, scan_bridge
from weave_py.bridge.ports.owners import EXPOSED, INTERFACE, shorten_id
from weave_py.console.address_arguments import AddressRequest
from weave_py.console.client import CliError, NoRouterError, NotServedError, fetch_report
from weave_py.console.families import fetch_families
from weave_py.containers.holder_lock import lock_holder
from weave_py.containers.lease_requests import (
    delete_lease,
    delete_names,
    fetch_default_subnet,
    fetch_leases,
    fetch_named_addresses,
    look_up_leases,
    request_lease,
)
from weave_py.ipam.inet6 import Families


class Use(NamedTuple):
    """An address on an interface. `borrower` names its user if that is not the holder, whose DNS records then end."""

    cidr: str
    interface: str
    borrower: str = ""


class LeaseHolder:
    """The leases of one container, or of this host. Methods raise CliError and HostError.

    `list_uses` reads all addresses that may depend on them, the holder's own first; with True, also those of other
    holders. `aliases` are the name and the inode of the container's namespace, under which it may have got leases.
    """

    def __init__(self, ident: str, list_uses: Callable[[bool], list[Use]], aliases: Sequence[str] = ()) -> None:
        self.ident = ident
        self._aliases = aliases
        self._list_uses = list_uses
        self._families: Families | None = None

    @property
    def families(self) -> Families:
        """Fetched until they are complete: the IPv6 prefix may be unknown until a lease has created the ring."""
        if self._families is None or (self._families.prefix is None and 6 in self._families.order):
            self._families = fetch_families()
        return self._families

    def list_leases(self) -> list[str]:
        return fetch_leases().get(self.ident, [])

    def find_addresses(self, requests: Sequence[AddressRequest]) -> list[str]:
        """Return the addresses that the requests refer to: the explicit ones, and the holder's in the given subnets."""
        cidrs: list[str] = []
        for request in requests:
            if request.address is not None:
                cidrs.append(str(request.address))
            else:
                own = look_up_leases(self.ident, request.subnet)
                leases = self.find_uses(own or self._look_up_previous(request, fetch_leases()))
                cidrs += (self._choose_prefix(lease, request.subnet, uses) for lease, uses in leases.items())
        return list(dict.fromkeys(cidrs))

    def find_uses(self, cidrs: Collection[str], *, of_all: bool = False) -> dict[str, list[Use]]:
        """Return the uses of each address's lease."""
        uses = [(self._derive_lease_ip(use.cidr), use) for use in self._list_uses(of_all)] if cidrs else []
        return {cidr: [use for ip, use in uses if ip == self._derive_lease_ip(cidr)] for cidr in cidrs}

    @contextlib.contextmanager
    def acquire(self, requests: Sequence[AddressRequest]) -> Iterator[list[str]]:
        """Yield leased addresses as `ip/prefix`, for the block to add. After a failure, unused new leases end."""
        if self.ident.startswith(INODE_PREFIX):
            self._release_leftovers(requests)
        new: set[str] = set()
        try:
            # The wait for an address must not block the command that would free one. Under the lock, the repeated
            # requests return at once, unless another command has released a lease meanwhile.
            self._request_leases(requests, new)
            with lock_holder(self.ident):
                cidrs = self._request_leases(requests, new)
                if self.ident != EXPOSED:
                    self._refuse_duplicates([cidr for cidr in cidrs if cidr not in new])
                yield cidrs
        except BaseException:
            with contextlib.suppress(CliError, HostError, OSError), lock_holder(self.ident):
                self._end_unused_leases(new)
            raise

    def release(self, cidrs: Collection[str]) -> dict[str, Use]:
        """End the leases and DNS records of addresses, as far as they are unused. Return a use of each other one."""
        with lock_holder(self.ident):
            kept = self._end_unused_leases(cidrs)
            with contextlib.suppress(NoRouterError):
                delete_names(self.ident, [cidr for cidr in cidrs if cidr not in kept or kept[cidr].borrower])
        return kept

    def remove_unused_names(self, in_use: Collection[str]) -> None:
        """Remove the DNS records of other leases that no interface has. The leases stay for a further `attach`."""
        for cidr, uses in self.find_uses(set(self.list_leases()).difference(in_use)).items():
            if not uses:
                delete_names(self.ident, list(map(str, self.families.interfaces(ip_interface(cidr)))))

    def _release_leftovers(self, requests: Sequence[AddressRequest]) -> None:
        """Linux reuses an inode at once, so unused leases and names may be those of an ended container."""
        leftovers = self.list_leases()
        # A lease outlasts its container's names, so names without any may be this container's own.
        if not leftovers:
            return
        if not any(use.interface == INTERFACE and not use.borrower for use in self._list_uses(False)):
            requested = {str(request.address.ip) for request in requests if request.address is not None}
            leftovers += [ip for ip in fetch_named_addresses(self.ident) if ip not in requested]
        self.release(leftovers)

    def _look_up_previous(self, request: AddressRequest, held: Mapping[str, list[str]]) -> list[str]:
        """Return the interface's leases among those `held`: a container's identifier may change after the attach."""
        uses = [use for use in self._list_uses(False) if use.interface == INTERFACE and not use.borrower]
        present = {self._derive_lease_ip(use.cidr) for use in uses}
        holders = (ident for ident, cidrs in held.items() if present.intersection(map(_strip_prefix, cidrs)))
        if request.address is not None:
            ip = str(request.address.ip)
            leases = [cidr for ident in holders for cidr in held[ident] if _strip_prefix(cidr) == ip]
        else:
            leases = [cidr for ident in holders for cidr in look_up_leases(ident, request.subnet)]
        return [cidr for cidr in leases if _strip_prefix(cidr) in present]

    def _choose_prefix(self, lease: str, subnet: str, uses: Sequence[Use]) -> str:
        """A lease keeps its first prefix, but a request for an overlapping subnet adds the address with its own."""
        leased = ip_interface(lease)
        others = {ip_interface(use.cidr) for use in uses if not use.borrower} - {
            leased,
            *self.families.interfaces(leased),
        }
        if not others:
            return lease
        wanted = ip_interface((leased.ip, ip_interface(subnet or fetch_default_subnet()).network.prefixlen))
        return str(wanted) if others & {wanted, *self.families.interfaces(wanted)} else lease

    def _request_leases(self, requests: Sequence[AddressRequest], new: set[str]) -> list[str]:
        """Lease addresses in order, and add those to `new` that the holder did not have."""
        leases, cidrs = fetch_leases(), []
        held = set(map(_strip_prefix, leases.get(self.ident, ())))
        of_aliases = {alias: leases[alias] for alias in self._aliases if alias in leases}
        for request in requests:
            if of_aliases and (previous := self._look_up_previous(request, of_aliases)):
                network = ip_interface(request.address or request.subnet or fetch_default_subnet()).network
                cidrs.append(f"{_strip_prefix(previous[0])}/{network.prefixlen}")
                continue
            cidrs.append(cidr := request_lease(self.ident, request))
            if _strip_prefix(cidr) not in held:
                new.add(cidr)
        return list(dict.fromkeys(cidrs))

    def _refuse_duplicates(self, cidrs: Sequence[str]) -> None:
        """An earlier lease may serve the runtime's interface, or a previous namespace of the same name."""
        for cidr, uses in self.find_uses(cidrs, of_all=True).items():
            if uses and not any(use.interface == INTERFACE and not use.borrower for use in uses):
                name = sanitise_text(shorten_id(self.ident))
                place = f"{uses[0].interface} of {uses[0].borrower or name}"
                raise CliError(f"{cidr} is already on {place}: to add an address to {name}, give another one")

    def _end_unused_leases(self, cidrs: Collection[str]) -> dict[str, Use]:
        kept = {cidr: uses[0] for cidr, uses in self.find_uses(cidrs).items() if uses}
        unused = {self._derive_lease_ip(cidr) for cidr in cidrs if cidr not in kept}
        leases = fetch_leases() if unused else {}
        for ident in (self.ident, *self._aliases):
            for ip in map(_strip_prefix, leases.get(ident, ())):
                if ip in unused:
                    delete_lease(ident, ip)
        return kept

    def _derive_lease_ip(self, cidr: str) -> str:
        return str(self.families.ring_address(ip_interface(cidr).ip))


def _strip_prefix(cidr: str) -> str:
    return cidr.partition("/")[0]


@contextlib.contextmanager
def open_container(target: str) -> Iterator[LeaseHolder]:
    """Yield the holder of a container's leases. Errors of the host, also those of the block, become CliError."""
    with _as_cli_error(), netns.open_namespace(target) as namespace:
        ident, *aliases = list_target_identifiers(target)
        yield LeaseHolder(ident, partial(_list_container_uses, ident, namespace.descriptor), aliases)


@contextlib.contextmanager
def open_host() -> Iterator[LeaseHolder]:
    """Like `open_container`, for this host's addresses on the bridge."""
    with _as_cli_error():
        yield LeaseHolder(EXPOSED, lambda of_all: _list_host_uses())


@contextlib.contextmanager
def _as_cli_error() -> Iterator[None]:
    try:
        yield
    except HostError as error:
        raise CliError(str(error)) from error


def _list_container_uses(ident: str, descriptor: int, of_all: bool) -> list[Use]:
    """List the addresses of all interfaces of a container, and of the containers on the bridge that hold no lease.

    One of those may have had this identifier before. The router itself withholds what other holders have on their
    interfaces (`bound_addresses`), but only from new leases; `of_all` includes them.
    """

    def list_inside() -> list[Use]:
        return [Use(cidr, sanitise_text(link.name)) for link in list_links() for cidr in list_addresses(link.index)]

    other_holders = set() if of_all else fetch_leases().keys() - {ident}
    with as_host_error("unable to read the addresses of containers"):
        return netns.run_in_namespace(descriptor, list_inside) + [
            Use(cidr, sanitise_text(found.interface), sanitise_text(shorten_id(found.ident)))
            for found in scan_bridge(find_bridge(), omitted=other_holders)
            for cidr in (*found.cidrs, *found.bridge_cidrs)
        ]


def _list_host_uses() -> list[Use]:
    """List the addresses of the bridge, including those that the router would restore."""
    bridge, exposed, dns_address = find_bridge(), [], ""
    with contextlib.suppress(NotServedError):
        if exposure := fetch_report().get("Exposure"):
            exposed, dns_address = [row["Address"] for row in exposure["Addresses"]], exposure.get("NamesAddress", "")
    with as_host_error(f"unable to read the addresses of {bridge}"):
        present = [cidr for cidr in map(str, list_bridge_addresses(bridge)) if cidr != dns_address]
    uses = [Use(cidr, bridge) for cidr in dict.fromkeys([*exposed, *present])]
    return [*uses, Use(dns_address, bridge, "the DNS server")] if dns_address else uses
