"""The side of `weave attach`, `detach`, `expose` and `hide` in the router's table of endpoints.

A command changes interfaces itself, since it must work without a router, which may not see its mounts or processes. It
adds addresses only inside `EndpointClient.acquire`, and calls `release` after it has removed some. The router then
reads the port and decides. The command reads the interfaces too, to explain why an address is refused or kept.

A lease covers an IP address with any prefix, and the IPv6 address that is derived from it.
"""

import contextlib
import os
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from ipaddress import ip_interface
from typing import NamedTuple

from linux import netns
from linux.errors import HostError, as_host_error
from linux.netlink.links import list_addresses, list_links
from mesh.base.text import sanitise_text
from weave_py.router.bridge.expose import list_bridge_addresses
from weave_py.router.bridge.find import find_bridge
from weave_py.router.bridge.ports.attach import find_port_index
from weave_py.router.bridge.ports.discovery import scan_bridge
from weave_py.router.bridge.ports.identity import read_identity, read_process
from weave_py.router.bridge.ports.owners import EXPOSED, INTERFACE, shorten_id
from weave_py.router.containers.lease_requests import (
    delete_names,
    fetch_default_subnet,
    fetch_leases,
    find_holder,
    give_up_address,
    look_up_leases,
    report_attach,
    request_lease,
)
from weave_py.shared.console.address_arguments import AddressRequest
from weave_py.shared.console.client import CliError, NoRouterError, NotServedError, fetch_report
from weave_py.shared.console.families import fetch_families
from weave_py.shared.ipam.inet6 import Families


class Use(NamedTuple):
    """An address on an interface."""

    cidr: str
    interface: str
    borrower: str = ""  # the address's user if that is not the holder, whose DNS records then end


class EndpointClient:
    """The leases of one container, or of this host. Methods raise CliError and HostError.

    `list_uses` gets the holder, and reads all addresses that may depend on its leases, its own first; with True, also
    the addresses of other holders. `evidence` lets the router recognise the container under a previous identifier.
    """

    def __init__(
        self, ident: str, list_uses: Callable[[str, bool], Iterable[Use]], evidence: Mapping[str, str]
    ) -> None:
        self.ident = ident
        self._list_uses = list_uses
        self._evidence = evidence
        # The number of the attach in progress, if the router awaits its result.
        self._request = 0
        self._families: Families | None = None

    @property
    def families(self) -> Families:
        """The address families.

        They are fetched until they are complete: the IPv6 prefix may be unknown until a lease has created the ring.
        """
        if self._families is None or (self._families.prefix is None and 6 in self._families.order):
            self._families = fetch_families()
        return self._families

    def resolve_holder(self) -> str:
        """Replace the container's current identifier by the one under which the router knows it, and return that."""
        self.ident, _ = find_holder(self.ident, self._evidence)
        return self.ident

    def list_leases(self) -> list[str]:
        return fetch_leases().get(self.ident, [])

    def find_addresses(self, requests: Sequence[AddressRequest]) -> list[str]:
        """Return the addresses that the requests refer to: the explicit ones, and the holder's in the given subnets."""
        cidrs: list[str] = []
        for request in requests:
            if request.address is not None:
                cidrs.append(str(request.address))
            else:
                leases = self.find_uses(look_up_leases(self.ident, request.subnet))
                cidrs += (self._choose_prefix(lease, request.subnet, uses) for lease, uses in leases.items())
        return list(dict.fromkeys(cidrs))

    def find_uses(self, cidrs: Collection[str]) -> dict[str, list[Use]]:
        """Return the uses of each address's lease."""
        uses = [(self._derive_lease_ip(use.cidr), use) for use in self._list_uses(self.ident, False)] if cidrs else []
        return {cidr: [use for ip, use in uses if ip == self._derive_lease_ip(cidr)] for cidr in cidrs}

    @contextlib.contextmanager
    def acquire(self, requests: Sequence[AddressRequest]) -> Iterator[list[str]]:
        """Yield leased addresses as `ip/prefix`, for the block to add. After a failure, unused new leases end."""
        self.ident, self._request = find_holder(self.ident, self._evidence, attaches=True)
        new: set[str] = set()
        try:
            try:
                cidrs = self._request_leases(requests, new)
                if self.ident != EXPOSED:
                    self._refuse_duplicates([cidr for cidr in cidrs if cidr not in new])
                yield cidrs
            finally:
                self.report_port(0, ())
        except BaseException:
            with contextlib.suppress(CliError, HostError, OSError):
                self._give_up_unused(new)
            raise

    def report_port(self, port: int, cidrs: Collection[str]) -> list[str]:
        """End the attach in progress. Return the addresses whose leases have ended meanwhile."""
        number, self._request = self._request, 0
        lost = report_attach(self.ident, number, port, list(map(_strip_prefix, cidrs)))
        return [cidr for cidr in cidrs if _strip_prefix(cidr) in lost]

    def release(self, cidrs: Collection[str]) -> dict[str, Use]:
        """Give up addresses and their DNS records, as far as they are unused. Return a use of each other one."""
        kept = self._give_up_unused(cidrs)
        with contextlib.suppress(NoRouterError):
            delete_names(self.ident, [cidr for cidr in cidrs if cidr not in kept or kept[cidr].borrower])
        return kept

    def _choose_prefix(self, lease: str, subnet: str, uses: Sequence[Use]) -> str:
        """Return a lease's address as a request for this subnet has added it. The lease keeps its first prefix."""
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
        held, cidrs = set(map(_strip_prefix, self.list_leases())), []
        for request in requests:
            cidrs.append(cidr := request_lease(self.ident, request))
            if _strip_prefix(cidr) not in held:
                new.add(cidr)
        return list(dict.fromkeys(cidrs))

    def _refuse_duplicates(self, cidrs: Sequence[str]) -> None:
        """Refuse earlier leases that serve the runtime's interface, or another namespace with this identifier."""
        for cidr in cidrs:
            ip, elsewhere = self._derive_lease_ip(cidr), None
            for use in (use for use in self._list_uses(self.ident, True) if self._derive_lease_ip(use.cidr) == ip):
                if use.interface == INTERFACE and not use.borrower:
                    # The attach is a repetition, so the other containers need not be read.
                    elsewhere = None
                    break
                elsewhere = elsewhere or use
            if elsewhere is not None:
                name = sanitise_text(shorten_id(self.ident))
                place = f"{elsewhere.interface} of {elsewhere.borrower or name}"
                raise CliError(f"{cidr} is already on {place}: to add an address to {name}, give another one")

    def _give_up_unused(self, cidrs: Collection[str]) -> dict[str, Use]:
        kept = {cidr: uses[0] for cidr, uses in self.find_uses(cidrs).items() if uses}
        unused = {self._derive_lease_ip(cidr) for cidr in cidrs if cidr not in kept}
        for ip in map(_strip_prefix, self.list_leases() if unused else ()):
            if ip in unused:
                give_up_address(self.ident, ip)
        return kept

    def _derive_lease_ip(self, cidr: str) -> str:
        return str(self.families.ring_address(ip_interface(cidr).ip))


def _strip_prefix(cidr: str) -> str:
    return cidr.partition("/")[0]


@contextlib.contextmanager
def open_container(target: str) -> Iterator[EndpointClient]:
    """Yield the holder of a container's leases. Errors of the host, also within the block, become CliError."""
    with _as_cli_error(), netns.open_namespace(target) as namespace:
        identity, port = read_identity(target), find_port_index(namespace.descriptor)
        evidence = {
            "namespace": identity.cookie,
            "process": identity.process,
            "port": str(port),
            "client": read_process(os.getpid(), "/proc"),
        }
        yield EndpointClient(identity.holder, partial(_list_container_uses, namespace.descriptor), evidence)


@contextlib.contextmanager
def open_host() -> Iterator[EndpointClient]:
    """Like `open_container`, for this host's addresses on the bridge."""
    with _as_cli_error():
        yield EndpointClient(EXPOSED, lambda ident, of_all: _list_host_uses(), {})


@contextlib.contextmanager
def _as_cli_error() -> Iterator[None]:
    try:
        yield
    except HostError as error:
        raise CliError(str(error)) from error


def _list_container_uses(descriptor: int, ident: str, of_all: bool) -> Iterator[Use]:
    """List the addresses of all interfaces of a container, and of the containers on the bridge that hold no lease.

    One of those may have had this identifier before. The router itself withholds what other holders have on their
    interfaces (`bound_addresses`), but only from new leases; `of_all` includes them.
    """

    def list_inside() -> list[Use]:
        return [Use(cidr, sanitise_text(link.name)) for link in list_links() for cidr in list_addresses(link.index)]

    other_holders = set() if of_all else fetch_leases().keys() - {ident}
    with as_host_error("unable to read the addresses of containers"):
        yield from netns.run_in_namespace(descriptor, list_inside)
        for found in scan_bridge(find_bridge(), omitted=other_holders):
            for cidr in (*found.cidrs, *found.bridge_cidrs):
                yield Use(cidr, sanitise_text(found.interface), sanitise_text(shorten_id(found.ident)))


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
