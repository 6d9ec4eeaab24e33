"""`weave attach, detach, ps, expose, hide`: changes interfaces on this host, with addresses from the router's IPAM.

An address that the user chose (`ip:`) needs no router. If a router runs, the address is claimed, so that it is not
allocated to another container.
"""

import contextlib
import os
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from ipaddress import IPv4Interface
from typing import TYPE_CHECKING, TypeVar

from weave_py.arguments.parser import UsageError
from weave_py.bridge.find import find_bridge
from weave_py.bridge.ports.owners import EXPOSED
from weave_py.console.address_arguments import AddressRequest, parse_address_request, resembles_address
from weave_py.console.client import (
    CliError,
    NoRouterError,
    NotServedError,
    SynopsisError,
    build_path,
    call_router,
    fetch_report,
)
from weave_py.console.families import fetch_families, to_interface_addresses, to_ring_cidrs, to_ring_requests
from weave_py.console.terminal import print_hint, print_result, print_table
from weave_py.console.timing import TIMING

if TYPE_CHECKING:
    from weave_py.bridge.ports.discovery import AttachedContainer

_SHORT_ID_DIGITS = 12
_HEX_DIGITS = set("0123456789abcdef")
_ID_DIGITS = 64
T = TypeVar("T")


def run_as_root(operation: Callable[[], T]) -> T:
    """Run an operation on this host's network, which needs root. Raises CliError."""
    from linux.errors import HostError

    if os.geteuid() != 0:
        raise CliError("this command changes network interfaces: run it as root")
    try:
        return operation()
    except HostError as error:
        raise CliError(str(error)) from error


def identify_container(target: str) -> str:
    """The router's identifier for a container. Raises CliError."""
    from weave_py.bridge.ports.discovery import identify_target

    return run_as_root(lambda: identify_target(target))


# --- IPAM and DNS requests ---


@contextlib.contextmanager
def _explain_long_wait(container_id: str) -> Iterator[None]:
    """While a request takes long, print why it waits, and again whenever the reason changes."""
    finished = threading.Event()

    def print_reasons() -> None:
        previous_reason = ""
        while not finished.wait(TIMING.wait_notice_interval):
            reason = _fetch_wait_reason(container_id)
            if reason != previous_reason and not finished.is_set():
                print(f"waiting for an address: {reason}", file=sys.stderr, flush=True)
            previous_reason = reason

    threading.Thread(target=print_reasons, daemon=True).start()
    try:
        yield
    finally:
        finished.set()


def _fetch_wait_reason(container_id: str) -> str:
    with contextlib.suppress(CliError, ValueError):
        ipam = fetch_report(TIMING.report_timeout).get("IPAM")
        for operation in (ipam and ipam["Waiting"]) or ():
            if operation["Ident"] == container_id:
                return operation["Reason"]
    return "the router has not answered yet; see 'weave status ipam'"


def _build_ip_path(container_id: str, cidr: str, **query: str) -> str:
    return build_path("ip", container_id, *filter(None, cidr.split("/")), **query)


def _fetch_owned_addresses(container_id: str, subnet: str = "") -> list[str]:
    """A container's addresses as `ip/prefix`; none if the router allocates none. Raises CliError."""
    with contextlib.suppress(NotServedError):
        return call_router("GET", _build_ip_path(container_id, subnet)).split()
    return []


def _obtain_addresses(container_id: str, requests: Sequence[AddressRequest], *, check_alive: bool) -> list[str]:
    """Allocate or claim addresses in order, and return them as `ip/prefix`. On an error, new ones are released."""
    query = {"check-alive": "true"} if check_alive else {}
    owned_before: list[str] | None = None
    with contextlib.suppress(NoRouterError):
        owned_before = _fetch_owned_addresses(container_id)
    cidrs: list[str] = []
    try:
        for request in requests:
            if request.address is not None:
                # Without a router that allocates, no other container can be given this address.
                with contextlib.suppress(NotServedError, NoRouterError), _explain_long_wait(container_id):
                    call_router("PUT", _build_ip_path(container_id, str(request.address), **query), timeout=None)
                cidrs.append(str(request.address))
            else:
                cidrs.append(_allocate_address(container_id, request.subnet, query))
    except BaseException:
        if owned_before is not None:
            _release_new_addresses(container_id, cidrs, owned_before)
        raise
    return list(dict.fromkeys(cidrs))


def _allocate_address(container_id: str, subnet: str, query: dict[str, str]) -> str:
    try:
        with _explain_long_wait(container_id):
            return call_router("POST", _build_ip_path(container_id, subnet, **query), timeout=None).strip()
    except NotServedError as error:
        raise CliError("IP address allocation must be enabled to use 'net:'") from error


def _look_up_addresses(container_id: str, requests: Sequence[AddressRequest]) -> list[str]:
    """The addresses that the requests refer to: the explicit ones, and the container's in the given subnets."""
    cidrs: list[str] = []
    for request in requests:
        if request.address is not None:
            cidrs.append(str(request.address))
        else:
            cidrs += _fetch_owned_addresses(container_id, request.subnet)
    return list(dict.fromkeys(cidrs))


def _release_addresses(container_id: str, cidrs: Sequence[str]) -> None:
    """Release a container's addresses. Errors are ignored: it may not own them, or no router may run."""
    for cidr in cidrs:
        with contextlib.suppress(CliError):
            call_router("DELETE", build_path("ip", container_id, cidr.partition("/")[0]))


def _release_new_addresses(container_id: str, cidrs: Sequence[str], owned_before: Sequence[str]) -> None:
    """Undo the allocations and claims of a command that has failed."""
    _release_addresses(container_id, [cidr for cidr in cidrs if not _select_same_ip(cidr, owned_before)])


def _select_same_ip(cidr: str, others: Iterable[str]) -> list[str]:
    """Return those of `others` that have the IP address of `cidr`. One lease covers them all, whatever their prefix."""
    return [other for other in others if other.partition("/")[0] == cidr.partition("/")[0]]


def qualify_name(name: str) -> str:
    """Append the mesh's domain to a name without a dot, as its DNS server does in queries. Raises CliError."""
    if name and "." not in name:
        with contextlib.suppress(NotServedError):
            return f"{name}.{call_router('GET', '/domain').strip().rstrip('.')}"
    return name


def register_name(container_id: str, fqdn: str, cidrs: Sequence[str], *, check_alive: bool) -> None:
    """Register a DNS name for addresses. Does nothing if DNS is off. Raises CliError."""
    query = {"fqdn": fqdn, **({"check-alive": "true"} if check_alive else {})}
    for cidr in cidrs:
        with contextlib.suppress(NotServedError):
            call_router("PUT", build_path("name", container_id, cidr.partition("/")[0], **query))


def delete_names(container_id: str, cidrs: Sequence[str], **query: str) -> None:
    """Remove the DNS records of addresses. Raises CliError."""
    for cidr in cidrs:
        with contextlib.suppress(NotServedError):
            call_router("DELETE", build_path("name", container_id, cidr.partition("/")[0], **query))


# --- containers ---


def _parse_requests(arguments: Sequence[str]) -> list[AddressRequest]:
    for argument in arguments:
        if not resembles_address(argument):
            raise UsageError(f"{argument!r} is not an address")
    return list(map(parse_address_request, arguments))


def _parse_requests_and_target(operands: Sequence[str]) -> tuple[list[AddressRequest], str]:
    if all(map(resembles_address, operands)):
        raise SynopsisError("missing argument <target>")
    return _parse_requests(operands[:-1]), operands[-1]


def _print_addresses(cidrs: Sequence[str], as_json: bool) -> int:
    """Print addresses on one line, as scripts expect them, or as JSON with their prefix lengths."""
    return print_result(" ".join(cidr.partition("/")[0] for cidr in cidrs) + "\n", cidrs, as_json)


def attach(
    *operands: str,
    without_dns: bool = False,
    rewrite_hosts: bool = False,
    add_host: Sequence[str] = (),
    no_multicast_route: bool = False,
    bypass: bool = False,
    any_source: bool = False,
    as_json: bool = False,
) -> int:
    requests, target = _parse_requests_and_target(operands)
    if any_source and _disable_anti_spoofing(target):
        return 0
    from weave_py.bridge.bypass import MARK
    from weave_py.bridge.ports import attach as veth
    from weave_py.containers import etc_hosts

    container_id = identify_container(target)
    hosts_entries = run_as_root(lambda: [etc_hosts.format_entry(text) for text in add_host])
    owned_before: Sequence[str] = ()
    with contextlib.suppress(NoRouterError):
        owned_before = _fetch_owned_addresses(container_id)
    cidrs = _obtain_addresses(container_id, to_ring_requests(requests) or [AddressRequest()], check_alive=True)
    try:
        addresses = to_interface_addresses(cidrs, fetch_families())
        if repeated := [cidr for cidr in cidrs if _select_same_ip(cidr, owned_before)]:
            run_as_root(lambda: _check_unused(target, repeated))
        hairpin = os.environ.get("HAIRPIN_MODE", "true") != "false"
        alias, multicast = MARK if bypass else "", not no_multicast_route
        run_as_root(
            lambda: veth.attach(
                target, addresses, bridge=find_bridge(), multicast_route=multicast, hairpin=hairpin, alias=alias
            )
        )
    except BaseException:
        _release_new_addresses(container_id, cidrs, owned_before)
        raise
    if bypass:
        _request_bypass()
    fqdn = run_as_root(lambda: etc_hosts.read_fqdn(target))
    if rewrite_hosts or hosts_entries:
        ips = [str(address.ip) for address in addresses]
        run_as_root(lambda: etc_hosts.rewrite_hosts_file(target, fqdn, ips, hosts_entries))
    if fqdn and not without_dns:
        with contextlib.suppress(NoRouterError):
            register_name(container_id, fqdn, list(map(str, addresses)), check_alive=True)
    return _print_addresses(list(map(str, addresses)), as_json)


def _check_unused(target: str, cidrs: Sequence[str]) -> None:
    """Raise CliError if an earlier lease of the target's identifier serves another interface. Raises HostError.

    That may be the interface of its runtime, or one in a previous namespace of the same name.
    """
    from mesh.base.text import sanitise_text
    from weave_py.bridge.ports import attach as veth
    from weave_py.bridge.ports.discovery import scan_bridge

    # In this order, a concurrent attach of the same container does not look like another interface.
    attached, own = scan_bridge(find_bridge()), veth.list_addresses(target)
    for cidr in (cidr for cidr in cidrs if not _select_same_ip(cidr, own)):
        if user := next((found for found in attached if _select_same_ip(cidr, found.cidrs)), None):
            place = sanitise_text(f"{user.interface} of {_shorten_id(user.ident)}")
            raise CliError(f"{cidr} is already on {place}: to add an address to {target}, give another one")


def _disable_anti_spoofing(target: str) -> bool:
    """Let a pod, which has a network already, send from any address. Returns False if the target is not a pod."""
    from weave_py.containers import filter_commands

    try:
        return run_as_root(lambda: filter_commands.allow_any_source(target))
    except OSError as error:
        raise CliError(f"unable to let {target} send from any address: {error.strerror}") from error


def _request_bypass() -> None:
    """Ask the router to let the container bypass the bridge. A refusal is printed and has no other effect."""
    try:
        call_router("POST", "/bypass")
    except CliError as error:
        print(f"weave: the container does not bypass the bridge: {error}", file=sys.stderr)


def detach(*operands: str, as_json: bool = False) -> int:
    requests, target = _parse_requests_and_target(operands)
    from weave_py.bridge.ports import attach as veth

    container_id = identify_container(target)
    # Only a request for a subnet needs the router, which knows the addresses that were allocated from it.
    cidrs = _look_up_addresses(container_id, to_ring_requests(requests))
    if requests and not cidrs:
        return _print_addresses([], as_json)
    families = fetch_families()
    removed = list(run_as_root(lambda: veth.detach(target, to_interface_addresses(cidrs, families) or None)))
    with contextlib.suppress(NoRouterError):
        # An address may still be allocated although it was removed from the interface by hand.
        allocated = cidrs or _fetch_owned_addresses(container_id)
        candidates = list(dict.fromkeys([*removed, *map(str, to_interface_addresses(allocated, families))]))
        kept = _find_kept_addresses(container_id, candidates)
        unused = [cidr for cidr in candidates if cidr not in kept]
        removed = list(dict.fromkeys([*removed, *unused]))
        if kept:
            remark = (
                f"{target} keeps {', '.join(kept.values())}: give an address of {veth.INTERFACE} with its prefix, "
                "and disconnect other interfaces with the container's runtime"
            )
            if not removed:
                raise CliError(remark)
            print(remark, file=sys.stderr)
        delete_names(container_id, unused)
        _release_addresses(container_id, to_ring_cidrs(unused, families))
    return _print_addresses(removed, as_json)


def _find_kept_addresses(container_id: str, cidrs: Sequence[str]) -> dict[str, str]:
    """Describe each of these addresses that a container still has, with any prefix. Raises CliError."""
    from mesh.base.text import sanitise_text
    from weave_py.bridge.ports.discovery import scan_bridge
    from weave_py.bridge.ports.pod_port import extract_container_id

    in_use = {
        cidr.partition("/")[0]: f"{cidr} on {sanitise_text(found.interface)}"
        for found in run_as_root(lambda: scan_bridge(find_bridge()))
        if container_id in (found.ident, extract_container_id(found.ident))
        for cidr in found.cidrs
    }
    return {cidr: in_use[ip] for cidr in cidrs if (ip := cidr.partition("/")[0]) in in_use}


def list_containers(*targets: str, as_json: bool = False) -> int:
    """`weave ps`."""
    from mesh.base.text import sanitise_text
    from weave_py.bridge.ports.discovery import scan_bridge

    bridge = find_bridge()
    containers = run_as_root(lambda: scan_bridge(bridge))
    selected = [match for target in targets for match in _find_container(containers, target)] if targets else containers
    rows = [(_shorten_id(container.ident), container.mac, " ".join(container.cidrs)) for container in selected]
    if sys.stdout.isatty() and not as_json:
        if rows:
            named = [(container.pod or row[0], *row[1:]) for container, row in zip(selected, rows, strict=True)]
            print_table(("CONTAINER", "MAC", "ADDRESSES"), named)
        else:
            print_hint(f"no containers on bridge {bridge}; 'weave attach <target>' connects one")
        return 0
    document = [
        {
            "Container": container.ident,
            "Namespace": sanitise_text(container.namespace),
            "Interface": sanitise_text(container.interface),
            "Port": sanitise_text(container.port),
            "MAC": container.mac,
            "Addresses": list(container.cidrs),
            **({"Pod": container.pod} if container.pod else {}),
        }
        for container in selected
    ]
    return print_result("".join(" ".join(row).removesuffix(" ") + "\n" for row in rows), document, as_json)


def _find_container(containers: "Sequence[AttachedContainer]", target: str) -> "list[AttachedContainer]":
    """Find a container by its identifier or NAMESPACE/NAME, by a prefix of its ID, or as a target. Raises CliError.

    A container has one entry for each of its Docker networks.
    """
    matches = [entry for entry in containers if target in (entry.ident, entry.pod or None)] or [
        entry for entry in containers if _is_container_id(entry.ident) and entry.ident.startswith(target)
    ]
    if not matches:
        container_id = identify_container(target)
        matches = [entry for entry in containers if entry.ident == container_id]
    if not matches:
        raise CliError(f"{target} is not on the bridge")
    if len({entry.ident for entry in matches}) > 1:
        raise CliError(f"{target} matches more than one container: give more digits")
    return matches


def _is_container_id(identifier: str) -> bool:
    return len(identifier) == _ID_DIGITS and set(identifier) <= _HEX_DIGITS


def _shorten_id(identifier: str) -> str:
    """The short form of a container's ID. Other identifiers are shown in full."""
    return identifier[:_SHORT_ID_DIGITS] if _is_container_id(identifier) else identifier


# --- this host ---


def expose(*operands: str, fqdn: str = "", without_masquerade: bool = False, as_json: bool = False) -> int:
    cidrs = _obtain_addresses(EXPOSED, _parse_host_requests(operands), check_alive=False)
    for cidr in cidrs:
        call_router("POST", build_path("expose", *cidr.split("/")), [("skipNAT", "true")] if without_masquerade else ())
    addresses = list(map(str, to_interface_addresses(cidrs, fetch_families())))
    if fqdn:
        register_name(EXPOSED, qualify_name(fqdn), addresses, check_alive=False)
    return _print_addresses(addresses, as_json)


def hide(*operands: str, as_json: bool = False) -> int:
    """The gateway of podman's or CNI's containers is hidden only if the user names its address."""
    from weave_py.bridge.expose import list_bridge_addresses

    families, requests = fetch_families(), _parse_host_requests(operands)
    named = {str(request.address) for request in requests if request.address is not None}
    hidden, remarks = [], []
    for cidr in _look_up_addresses(EXPOSED, requests):
        addresses = list(map(str, to_interface_addresses([cidr], families)))
        present = _select_same_ip(cidr, map(str, list_bridge_addresses(find_bridge())))
        if present and cidr not in present:
            remarks.append(f"{cidr} is not exposed: the bridge has this address as {present[0]}")
            continue
        stays = len(present) > 1
        users = "" if stays else _describe_gateway_users(cidr, addresses)
        if users and cidr not in named:
            remarks.append(
                f"{cidr} stays exposed as the gateway of {users}: to hide it anyway, run 'weave hide {cidr}'"
            )
            continue
        try:
            # The response has a body if the router keeps the address for its DNS server.
            kept_for_dns = call_router("DELETE", build_path("expose", *cidr.split("/")))
        except NotServedError:
            # This address was not exposed: it is on the bridge only for the DNS server.
            continue
        hidden += addresses
        if stays:
            continue
        if users:
            remarks.append(f"WARNING: {cidr} was the gateway of {users}: to restore it, run 'weave expose {cidr}'")
        delete_names(EXPOSED, addresses)
        if not kept_for_dns:
            _release_addresses(EXPOSED, [cidr])
    if remarks and not hidden:
        raise CliError("\n".join(remarks))
    for remark in remarks:
        print(remark, file=sys.stderr)
    return _print_addresses(hidden, as_json)


def _describe_gateway_users(cidr: str, addresses: Sequence[str]) -> str:
    """Name the containers of podman or CNI that route through an exposed address; empty if none does."""
    from linux.errors import HostError
    from weave_py.bridge.ports.discovery import list_gateway_users

    ips = {address.partition("/")[0] for address in addresses}
    try:
        users = list_gateway_users(find_bridge(), ips)
    except HostError as error:
        raise CliError(str(error)) from error
    if not users or not _is_exposed(cidr):
        return ""
    first = users[0].pod or _shorten_id(users[0].ident)
    return first if len(users) == 1 else f"{first} and {len(users) - 1} more"


def _is_exposed(cidr: str) -> bool:
    """Whether an address of this host is exposed, and not only leased for DNS. True if the router does not say."""
    with contextlib.suppress(NotServedError):
        if exposure := fetch_report().get("Exposure"):
            return any(row["Address"] == cidr for row in exposure["Addresses"])
    return True


def _parse_host_requests(operands: Sequence[str]) -> list[AddressRequest]:
    requests = to_ring_requests(_parse_requests(operands) or [AddressRequest()])
    for request in requests:
        if request.address is not None and not isinstance(request.address, IPv4Interface):
            raise CliError(f"{request.address} is not an IPv4 address: a host is exposed by its IPv4 address")
    return requests
