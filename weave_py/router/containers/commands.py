"""`weave attach, detach, ps, expose, hide`: changes interfaces on this host, with addresses from the router's IPAM.

An address that the user chose (`ip:`) needs no router. If a router runs, the address is claimed, so that it is not
allocated to another container. `client` has the requests to the router.
"""

import contextlib
import os
import sys
from collections.abc import Callable, Sequence
from functools import partial
from ipaddress import IPv4Interface
from typing import TYPE_CHECKING

from weave_py.router.bridge.find import find_bridge
from weave_py.router.bridge.ports.owners import EXPOSED, is_container_id, shorten_id
from weave_py.shared.arguments.parser import UsageError
from weave_py.shared.console.address_arguments import AddressRequest, parse_address_request, resembles_address
from weave_py.shared.console.client import (
    CliError,
    NoRouterError,
    NotServedError,
    SynopsisError,
    build_path,
    call_router,
)
from weave_py.shared.console.families import to_interface_addresses, to_ring_requests
from weave_py.shared.console.terminal import print_hint, print_result, print_table

if TYPE_CHECKING:
    from weave_py.router.bridge.ports.discovery import AttachedContainer
    from weave_py.router.containers.client import Use


def _require_root() -> None:
    if os.geteuid() != 0:
        raise CliError("this command changes network interfaces: run it as root")


def run_as_root[T](operation: Callable[[], T]) -> T:
    """Run an operation on this host's network, which needs root. Raises CliError."""
    from linux.errors import HostError

    _require_root()
    try:
        return operation()
    except HostError as error:
        raise CliError(str(error)) from error


def identify_container(target: str) -> str:
    """Return a container's current identifier, as `weave ps` shows it. Raises CliError."""
    from weave_py.router.bridge.ports.discovery import identify_target

    return run_as_root(lambda: identify_target(target))


def resolve_holder(target: str) -> str:
    """Return the identifier under which the router keeps a container's leases and names. Raises CliError."""
    from weave_py.router.containers.client import open_container

    _require_root()
    with open_container(target) as container:
        return container.resolve_holder()


# --- DNS records ---


def qualify_name(name: str) -> str:
    """Append the mesh's domain to a name without a dot, as its DNS server does in queries. Raises CliError."""
    if name and "." not in name:
        with contextlib.suppress(NotServedError):
            return f"{name}.{call_router('GET', '/domain').strip().rstrip('.')}"
    return name


def encode_names(name: str, *alternatives: str) -> list[bytes]:
    """Encode those spellings of a name that a query can have. Raises CliError if there is none."""
    from dns.message import encode_name

    qnames = list(filter(None, map(encode_name, dict.fromkeys((name, *alternatives)))))
    if not qnames:
        limits = "each label has 1 to 63 characters, and all have at most 253, counted in bytes"
        raise CliError(f"{name!r} is not a DNS name: {limits}")
    return qnames


def explain_ignored_name(fqdn: str) -> str:
    """Return why the router would ignore a name, or an empty text. Raises CliError for a malformed one.

    The API reports success for both kinds, as Weave Net's does.
    """
    from dns.entries import is_below

    encode_names(fqdn)
    with contextlib.suppress(NotServedError, NoRouterError):
        domain = call_router("GET", "/domain").strip().rstrip(".")
        if not is_below(fqdn.rstrip("."), domain):
            return f"{fqdn!r} is not registered, since it is outside the mesh's domain: give a name in {domain}"
    return ""


def register_name(container_id: str, fqdn: str, cidrs: Sequence[str], *, check_alive: bool) -> None:
    """Register a DNS name for addresses. Does nothing if DNS is off. Raises CliError."""
    query = {"fqdn": fqdn, **({"check-alive": "true"} if check_alive else {})}
    for cidr in cidrs:
        with contextlib.suppress(NotServedError):
            call_router("PUT", build_path("name", container_id, cidr.partition("/")[0], **query))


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


def _print_removal(cidrs: Sequence[str], remarks: Sequence[str], as_json: bool) -> int:
    """Print the addresses that were removed. If there is none, the remarks are raised as a CliError."""
    if remarks and not cidrs:
        raise CliError("\n".join(remarks))
    for remark in remarks:
        print(remark, file=sys.stderr)
    return _print_addresses(cidrs, as_json)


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
    if any_source and not requests and _disable_anti_spoofing(target):
        return 0
    from weave_py.router.bridge.bypass import MARK
    from weave_py.router.bridge.ports import attach as veth
    from weave_py.router.bridge.ports.source_filter import ensure_filter
    from weave_py.router.containers import etc_hosts
    from weave_py.router.containers.client import open_container

    hosts_entries = run_as_root(lambda: [etc_hosts.format_entry(text) for text in add_host])
    hairpin = os.environ.get("HAIRPIN_MODE", "true") != "false"
    alias, multicast = MARK if bypass else "", not no_multicast_route
    with open_container(target) as holder, holder.acquire(to_ring_requests(requests) or [AddressRequest()]) as cidrs:
        addresses = to_interface_addresses(cidrs, holder.families)
        connect = partial(veth.attach, bridge=find_bridge(), multicast_route=multicast, hairpin=hairpin, alias=alias)
        attachment = connect(target, addresses, filters_sources=True)
        if any_source:
            ensure_filter(attachment.host_index)
            _disable_anti_spoofing(target)
        if lost := holder.report_port(attachment.host_index, cidrs):
            veth.detach(target, to_interface_addresses(lost, holder.families))
            raise CliError(f"the lease of {lost[0]} ended before {target} had the address: attach it again")
        if bypass:
            _request_bypass()
        name = etc_hosts.read_host_name(target)
        if rewrite_hosts or hosts_entries:
            etc_hosts.rewrite_hosts_file(target, name, [str(address.ip) for address in addresses], hosts_entries)
        if "." in name and not without_dns:
            with contextlib.suppress(NoRouterError):
                register_name(holder.ident, name, list(map(str, addresses)), check_alive=True)
    return _print_addresses(list(map(str, addresses)), as_json)


def _disable_anti_spoofing(target: str) -> bool:
    """Let an attached container send from any address. Returns False if it has no anti-spoofing filter."""
    from weave_py.router.containers import filter_commands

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
    from weave_py.router.bridge.ports import attach as veth
    from weave_py.router.containers.client import open_container

    _require_root()
    with open_container(target) as holder:
        holder.resolve_holder()
        # The leases also name addresses that were removed by hand, or by a command that has failed.
        cidrs = holder.find_addresses(to_ring_requests(requests)) if requests else holder.list_leases()
        if requests and not cidrs:
            return _print_addresses([], as_json)
        addresses = to_interface_addresses(cidrs, holder.families)
        removed = veth.detach(target, addresses if requests else None)
        affected = list(dict.fromkeys([*removed, *map(str, addresses)]))
        kept = {cidr: use for cidr, use in holder.release(affected).items() if not use.borrower}
    places = ", ".join(dict.fromkeys(f"{use.cidr} on {use.interface}" for use in kept.values()))
    remark = (
        f"{target} keeps {places}: give an address of {veth.INTERFACE} with its prefix, "
        "and disconnect other interfaces with the container's runtime"
    )
    detached = [cidr for cidr in affected if cidr in removed or cidr not in kept]
    return _print_removal(detached, [remark] if kept else [], as_json)


def list_containers(*targets: str, as_json: bool = False) -> int:
    """Run `weave ps`."""
    from mesh.base.text import sanitise_text
    from weave_py.router.bridge.ports.discovery import scan_bridge

    if "" in targets:
        raise CliError("the target is empty: give a container's name or ID, or no argument to list all")
    bridge = find_bridge()
    containers = run_as_root(lambda: scan_bridge(bridge))
    selected = [match for target in targets for match in _find_container(containers, target)] if targets else containers
    rows = [(shorten_id(container.ident), container.mac, " ".join(container.cidrs)) for container in selected]
    if sys.stdout.isatty() and not as_json:
        if rows:
            named = [(name, *row[1:]) for name, row in zip(_name_containers(selected), rows, strict=True)]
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


def _name_containers(containers: Sequence[AttachedContainer]) -> list[str]:
    from weave_py.router.containers.runtime_names import fetch_container_names

    has_unnamed = any(is_container_id(entry.container_id) and not entry.pod for entry in containers)
    names = fetch_container_names() if has_unnamed else {}
    return [entry.pod or names.get(entry.container_id) or shorten_id(entry.ident) for entry in containers]


def _find_container(containers: Sequence[AttachedContainer], target: str) -> list[AttachedContainer]:
    """Find a container by its identifier or NAMESPACE/NAME, by a prefix of its ID, or as a target. Raises CliError.

    A container has one entry for each of its interfaces.
    """
    matches = [entry for entry in containers if target in (entry.ident, entry.container_id, entry.pod or None)]
    if not matches:
        by_prefix = [
            entry
            for entry in containers
            if is_container_id(entry.container_id) and entry.container_id.startswith(target)
        ]
        matches = by_prefix if by_prefix and not _is_container_name(target) else []
    if not matches:
        container_id = identify_container(target)
        matches = [entry for entry in containers if entry.container_id == container_id]
    if not matches:
        raise CliError(f"{target} is not on the bridge")
    if len({entry.container_id for entry in matches}) > 1:
        raise CliError(f"{target} matches more than one container: give more digits")
    return matches


def _is_container_name(digits: str) -> bool:
    """Whether hex digits, such as `db`, are a name. As in Docker, that takes precedence over the prefix of an ID."""
    with contextlib.suppress(CliError):
        # A number would be taken for a PID.
        return not digits.isdecimal() and not identify_container(digits).startswith(digits)
    return False


# --- this host ---


def expose(*operands: str, fqdn: str = "", without_masquerade: bool = False, as_json: bool = False) -> int:
    from weave_py.router.containers.client import open_host

    form = [("skipNAT", "true")] if without_masquerade else []
    requests, fqdn = _parse_host_requests(operands), qualify_name(fqdn)
    if fqdn and (reason := explain_ignored_name(fqdn)):
        print(f"WARNING: {reason}", file=sys.stderr)
    with open_host() as holder, holder.acquire(requests) as cidrs:
        for cidr in cidrs:
            call_router("POST", build_path("expose", *cidr.split("/")), form)
        addresses = list(map(str, to_interface_addresses(cidrs, holder.families)))
        if fqdn:
            register_name(EXPOSED, fqdn, addresses, check_alive=False)
    return _print_addresses(addresses, as_json)


def hide(*operands: str, as_json: bool = False) -> int:
    from weave_py.router.containers.client import open_host

    requests = _parse_host_requests(operands)
    named = {str(request.address) for request in requests if request.address is not None}
    hidden, remarks = [], []
    with open_host() as holder:
        for cidr in holder.find_addresses(requests):
            addresses = list(map(str, to_interface_addresses([cidr], holder.families)))
            uses = holder.find_uses([cidr])[cidr]
            may_hide, remark = _judge_hiding(cidr, addresses, uses, is_named=cidr in named)
            remarks += [remark] if remark else []
            if may_hide and _remove_exposed_address(cidr):
                holder.release(dict.fromkeys([cidr, *addresses]))
                hidden += addresses if uses else []
            if not uses:
                # This is no error, since scripts hide an address to be sure that it is gone.
                print(f"{cidr} was not exposed", file=sys.stderr)
    return _print_removal(hidden, remarks, as_json)


def _judge_hiding(cidr: str, addresses: Sequence[str], uses: Sequence[Use], *, is_named: bool) -> tuple[bool, str]:
    """Return whether to hide an address, and a remark. The gateway of containers goes only if the user names it."""
    present = {use.cidr for use in uses}
    if present and cidr not in present:
        return False, f"{cidr} is not exposed: the bridge has this address as {uses[0].cidr}"
    is_last_exposed = [use.cidr for use in uses if not use.borrower] == [cidr]
    if not is_last_exposed or not (users := _describe_gateway_users(addresses)):
        return True, ""
    if is_named:
        return True, f"WARNING: {cidr} was the gateway of {users}: to restore it, run 'weave expose {cidr}'"
    return False, f"{cidr} stays exposed as the gateway of {users}: to hide it anyway, run 'weave hide {cidr}'"


def _describe_gateway_users(addresses: Sequence[str]) -> str:
    """Name the containers of podman or CNI that route through these addresses; empty if none does. Raises HostError."""
    from weave_py.router.bridge.ports.discovery import list_gateway_users

    users = list_gateway_users(find_bridge(), {address.partition("/")[0] for address in addresses})
    if not users:
        return ""
    first = users[0].pod or shorten_id(users[0].ident)
    return first if len(users) == 1 else f"{first} and {len(users) - 1} more"


def _remove_exposed_address(cidr: str) -> bool:
    """Return False if the address is on the bridge only for the DNS server."""
    with contextlib.suppress(NotServedError):
        call_router("DELETE", build_path("expose", *cidr.split("/")))
        return True
    return False


def _parse_host_requests(operands: Sequence[str]) -> list[AddressRequest]:
    requests = to_ring_requests(_parse_requests(operands) or [AddressRequest()])
    for request in requests:
        if request.address is not None and not isinstance(request.address, IPv4Interface):
            raise CliError(f"{request.address} is not an IPv4 address: a host is exposed by its IPv4 address")
    return requests
