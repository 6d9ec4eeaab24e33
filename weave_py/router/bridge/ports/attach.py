"""Attaches a container to the bridge and detaches it: a veth pair with its MTU, addresses, routes and multicast filter.

Each step is idempotent, so an interrupted attach can be repeated, and an attach that fails rolls back what it created.
The container's offloads stay on, because the kernel segments and checksums frames before they reach the TAP port.
Calls for one container are serialised by a lock on its namespace.

In nested subnets, an interface has one IPv4 address with several prefixes. Linux allows an IPv6 address only one
prefix, so it has the largest subnet's prefix.
"""

import contextlib
import hashlib
import time
from collections.abc import Callable, Sequence
from ipaddress import IPv4Network, IPv6Interface, ip_interface
from typing import NamedTuple

from fastdp.offload_filters import needs_clsact, prepare_port
from linux import netns
from linux.errors import HostError, as_host_error
from linux.netlink.rtnetlink import Address, Link, Route, Rtnetlink
from linux.netlink.rtnetlink.bridge import BR_STATE_FORWARDING
from linux.netlink.traffic_control import TrafficControl
from linux.nft.wire import NftError
from linux.sysctl import accepts_advertisements, disable_accept_ra
from weave_py.router.bridge import inet6
from weave_py.router.bridge.ports import multicast_filter, source_filter
from weave_py.router.bridge.ports.gratuitous_arp import announce_addresses
from weave_py.router.bridge.ports.owners import INTERFACE as INTERFACE
from weave_py.router.bridge.ports.owners import PORT_PREFIX
from weave_py.router.bridge.ports.pod_port import parse_pod_alias
from weave_py.router.bridge.unicast import describe_unusable
from weave_py.shared.ipam.inet6 import extract_ipv4, merge_ipv6_prefixes

_ID_LENGTH = 7
# Linux refuses these bytes in the name of an interface, or takes them for a template.
_NOT_IN_NAMES = frozenset(b"/:% \t\n\v\f\r\xa0")
_NAME_ATTEMPTS = 8
_MIN_MTU = 68
# How long an attach waits until the bridge forwards to a new veth, and how often it checks. On a busy host, the
# kernel's link watcher needs up to a second to notice the carrier.
_CARRIER_TIMEOUT_S = 2.0
_CARRIER_POLL_S = 0.002


class Attachment(NamedTuple):
    """The result of `attach`: the container's interface, and its port on the host."""

    host_interface: str
    interface: str
    mac: str
    mtu: int
    addresses: tuple[str, ...]  # all addresses of the interface
    added: tuple[str, ...]  # those that are new
    created: bool  # whether the interface is new
    host_mac: str = ""
    host_index: int = 0


def derive_veth_names(identity: str) -> tuple[str, str]:
    """Return the name of the bridge port, and the temporary name that Weave Net gives to its veth peer."""
    packed = identity.encode(errors="surrogateescape")
    fits = len(packed) <= _ID_LENGTH and _NOT_IN_NAMES.isdisjoint(packed)
    suffix = identity if fits else hashlib.sha256(packed).hexdigest()[:_ID_LENGTH]
    return PORT_PREFIX + suffix, f"vethwepg{suffix}"


def propose_veth_names(identity: str, interface: str, attempt: int = 0) -> tuple[str, str]:
    """Return the names for a container's interface. A further attempt follows only if they are taken."""
    is_default = interface == INTERFACE and attempt == 0
    return derive_veth_names(identity if is_default else f"{identity} {interface} {attempt}")


def list_port_names(identity: str, interface: str) -> list[str]:
    """Return all names that the port of a container's interface can have."""
    return [propose_veth_names(identity, interface, attempt)[0] for attempt in range(_NAME_ATTEMPTS)]


def attach(
    target: str | int,
    addresses: Sequence[Address],
    *,
    bridge: str = "weave",
    interface: str = INTERFACE,
    multicast_route: bool = True,
    mtu: int | None = None,
    hairpin: bool = True,
    identity: str | None = None,
    alias: str = "",
    routes: Sequence[Route] = (),
    mac: str = "",
    filter_at_port: bool = False,
    exclusive: bool = False,
    filters_sources: bool = False,
) -> Attachment:
    """Attach a container, given by name or by the descriptor of its namespace. Blocks for milliseconds.

    `mtu` defaults to the bridge's. `identity` names the port on the host, and defaults to the target's. `alias`
    is stored with the port. `mac` is the address of a new interface, by default a random one. `filter_at_port`
    moves the multicast filter out of the container if possible, which takes the port's clsact qdisc. With `exclusive`,
    an interface that was attached with another alias, address or namespace is refused. `filters_sources` gives a
    container without CAP_NET_ADMIN an anti-spoofing filter. Raises HostError.
    """
    for address in addresses:
        if reason := describe_unusable(address):
            raise HostError(reason)
    all_routes = [*routes, Route(IPv4Network(multicast_filter.MULTICAST_RANGE))] if multicast_route else routes
    with (
        netns.open_namespace(target) as namespace,
        netns.lock_namespace(namespace),
        Rtnetlink() as host,
        TrafficControl() as filters,
        open("/proc/thread-self/ns/net", "rb") as own,
        as_host_error(f"unable to attach {_describe_target(target)}", NftError),
    ):
        master = host.get_link(bridge)
        if master is None:
            raise HostError(f"bridge {bridge} does not exist: is the router running?")
        check_mtu(master, mtu)
        identity = identity or namespace.identity

        def filter_sources(port: Link) -> None:
            if filters_sources:
                netns.run_in_namespace(own.fileno(), lambda: source_filter.follow_addresses(host, port, protects=True))

        options = hairpin, alias, mac, filter_at_port, exclusive, needs_clsact(filters, master.index), filter_sources
        setup = _VethSetup(host, filters, namespace, identity, master, interface, *options)
        attachment = netns.run_in_namespace(
            namespace.descriptor, lambda: setup.run(mtu or master.mtu, addresses, all_routes)
        )
        if attachment.created:
            disable_accept_ra(attachment.host_interface)
        if filters_sources:
            source_filter.set_allocated(attachment.host_index, (one.ip for one in addresses), is_allocated=True)
        return attachment


def detach(
    target: str | int, addresses: Sequence[Address] | None = None, *, interface: str = INTERFACE
) -> tuple[str, ...]:
    """Remove addresses, by default all, and with the last one the interface. Return those removed, as `ip/prefix`."""
    with netns.open_namespace(target) as namespace, netns.lock_namespace(namespace), Rtnetlink() as host:

        def detach_inside() -> tuple[Link | None, tuple[str, ...]]:
            with Rtnetlink() as guest:
                port = _find_port(host, guest, namespace.descriptor, interface)
                if port is not None and port.peer is not None:
                    return port, _remove_addresses(guest, interface, port.peer, addresses)
            # The interface is gone, but its multicast filter may be left.
            multicast_filter.apply_filter(interface, ())
            return None, ()

        with as_host_error(f"unable to detach {_describe_target(target)}", NftError):
            # This comes first, since the removal makes the router write to the filter too.
            if addresses and interface == INTERFACE and (index := find_port_index(namespace.descriptor)):
                source_filter.set_allocated(index, (one.ip for one in addresses), is_allocated=False)
            port, removed = netns.run_in_namespace(namespace.descriptor, detach_inside)
            if port is not None and host.get_link_by_index(port.index) and not parse_pod_alias(port.alias):
                source_filter.follow_addresses(host, port, protects=False)
            return removed


def list_addresses(target: str | int) -> list[str]:
    """Return the addresses that `detach` would remove, as `ip/prefix`. Raises HostError."""

    def list_inside() -> list[str]:
        with Rtnetlink() as guest:
            link = guest.get_link(INTERFACE)
            return [] if link is None else guest.list_addresses(link.index)

    with netns.open_namespace(target) as namespace, as_host_error(f"unable to inspect {_describe_target(target)}"):
        return netns.run_in_namespace(namespace.descriptor, list_inside)


def find_port_index(descriptor: int) -> int:
    """Return the ifindex of the port that `attach` has made for a namespace, or 0. Raises HostError."""

    def find_inside() -> Link | None:
        # `attach` and `detach` report an interface that leads elsewhere.
        with Rtnetlink() as guest, contextlib.suppress(HostError):
            return _find_port(host, guest, descriptor, INTERFACE)
        return None

    with as_host_error("unable to inspect the container"), Rtnetlink() as host:
        port = netns.run_in_namespace(descriptor, find_inside)
    return 0 if port is None else port.index


def _describe_target(target: str | int) -> str:
    return target if isinstance(target, str) else "the container"


def check_mtu(bridge: Link, mtu: int | None) -> None:
    """Check that a bridge accepts ports with this MTU. Raises HostError."""
    if mtu is not None and not _MIN_MTU <= mtu <= bridge.mtu:
        raise HostError(f"MTU {mtu} is out of range: bridge {bridge.name} takes {_MIN_MTU} to {bridge.mtu}")


def _find_port(host: Rtnetlink, guest: Rtnetlink, descriptor: int, interface: str) -> Link | None:
    """Return the veth peer on this host of the container's interface; None if the interface does not exist.

    Raises HostError if the interface leads elsewhere, because it is then not ours to change.
    """
    link = guest.get_link(interface)
    if link is None:
        return None
    nsid = host.get_nsid(descriptor)
    port = None if link.peer is None or nsid is None else host.get_link_by_index(link.peer)
    if port is None or (port.peer, port.peer_nsid) != (link.index, nsid):
        raise HostError(
            f"interface {interface} of the container was not made by weave on this host: "
            "detach it where it was attached, or remove or rename it"
        )
    return port


class _VethSetup(NamedTuple):
    """One attach. It runs in the container's namespace; the sessions `host` and `filters` belong to the host's."""

    host: Rtnetlink
    filters: TrafficControl
    namespace: netns.OpenNamespace
    identity: str
    bridge: Link
    interface: str
    hairpin: bool
    alias: str
    mac: str
    filter_at_port: bool
    exclusive: bool
    needs_clsact: bool
    filter_sources: Callable[[Link], None]

    def run(self, mtu: int, addresses: Sequence[Address], routes: Sequence[Route]) -> Attachment:
        """Perform all steps. If one fails, the new addresses and a new interface are removed again."""
        with Rtnetlink() as guest, contextlib.ExitStack() as rollback:
            existing = _find_port(self.host, guest, self.namespace.descriptor, self.interface)
            if existing and self.exclusive and not self._is_repetition(guest, existing, addresses):
                raise HostError(f"interface {self.interface} of the container is already attached: delete it first")
            port = existing or self._create_veth(guest, mtu)
            if existing is None:
                rollback.callback(_discard_port, self.host, port.index)
            self._connect_port(port)
            link = guest.get_link(self.interface)
            if link is None:
                raise HostError(f"interface {self.interface} of the container was removed meanwhile")
            self._tune_interface(guest, link, addresses)
            previous = guest.list_addresses(link.index)
            rollback.callback(multicast_filter.apply_filter, self.interface, previous)
            current = merge_ipv6_prefixes([*previous, *map(str, addresses)])
            rollback.callback(_replace_addresses, guest, link.index, current, previous)
            added = _replace_addresses(guest, link.index, previous, current)
            self._filter_multicast(port, current)
            self.filter_sources(port)
            guest.set_up(link.index)
            _await_forwarding(self.host, port.index)
            announce_addresses(self.interface, link.mac, addresses)
            _add_routes(guest, link.index, routes)
            rollback.pop_all()
        return Attachment(
            port.name, self.interface, link.mac, link.mtu, current, added, existing is None, port.mac, port.index
        )

    def _is_repetition(self, guest: Rtnetlink, port: Link, addresses: Sequence[Address]) -> bool:
        """Whether an existing port stems from an equal attach. One without an alias is unfinished, or Weave Net's."""
        if port.alias or port.peer is None:
            return port.alias == self.alias
        return set(guest.list_addresses(port.peer)) <= set(map(str, addresses))

    def _filter_multicast(self, port: Link, addresses: Sequence[str]) -> None:
        # Only the rules in the container drop router advertisements, and only they work without cls_bpf.
        if self.filter_at_port and not accepts_advertisements(self.interface):
            with contextlib.suppress(OSError):
                multicast_filter.apply_port_filter(self.filters, port.index, addresses)
                return
        multicast_filter.apply_filter(self.interface, addresses)

    def _create_veth(self, guest: Rtnetlink, mtu: int) -> Link:
        name = self._choose_port_name(guest)
        # The peer is created in the container, because moving and renaming it takes the kernel many times as long.
        self.host.add_veth(name, mtu, self.interface, self.namespace.descriptor, self.mac)
        port = self.host.get_link(name)
        if port is None:
            raise HostError(f"port {name} was removed meanwhile")
        if self.needs_clsact:
            prepare_port(self.filters, port.index)
        return port

    def _connect_port(self, port: Link) -> None:
        self.host.join_bridge(port.index, self.bridge.index, self.alias)
        if port.master != self.bridge.index:
            # The bridge would otherwise adopt the MTU of its smallest port.
            self.host.set_mtu(self.bridge.index, self.bridge.mtu)
        self.host.set_port_flags(port.index, hairpin=self.hairpin)

    def _choose_port_name(self, guest: Rtnetlink) -> str:
        """Derive a free name from the identity. An unfinished port with that name is deleted."""
        for attempt in range(_NAME_ATTEMPTS):
            name, peer_name = propose_veth_names(self.identity, self.interface, attempt)
            existing = self.host.get_link(name)
            if existing is None:
                return name
            if self._is_unfinished(guest, existing, peer_name):
                self.host.delete_link(existing.index)
                return name
            if self.exclusive and existing.alias == self.alias:
                raise HostError(f"interface {self.interface} is already attached in another namespace: delete it first")
        raise HostError(f"no free name for a port of {self.identity}: too many links begin with {PORT_PREFIX}")

    def _is_unfinished(self, guest: Rtnetlink, port: Link, temporary_name: str) -> bool:
        """Return whether a port's veth peer still has the temporary name that Weave Net gives it."""
        if port.peer is None:
            return False
        if port.peer_nsid is None:
            peer = self.host.get_link_by_index(port.peer)
        elif port.peer_nsid == self.host.get_nsid(self.namespace.descriptor):
            peer = guest.get_link_by_index(port.peer)
        else:
            return False
        return peer is not None and peer.name == temporary_name

    def _tune_interface(self, guest: Rtnetlink, link: Link, addresses: Sequence[Address]) -> None:
        disable_accept_ra(self.interface)
        if any(address.version == 6 for address in addresses):
            inet6.enable_ipv6("lo")
            inet6.prepare_interface(self.interface)
        guest.tune_neighbours(link.index)


def _add_routes(guest: Rtnetlink, index: int, routes: Sequence[Route]) -> None:
    """Add routes in order. The multicast route is the last step of an attach, since start-up scripts wait for it."""
    gateways = [route.gateway for route in routes if route.gateway is not None]
    for route in routes:
        # A gateway must be on-link on this interface, even if another interface has the same route to it.
        to_gateway = route.gateway is None and any(gateway in route.destination for gateway in gateways)
        # A further multicast route takes over when the interface of the first one is removed.
        guest.add_route(index, route, append=to_gateway or route.destination.is_multicast)


def _discard_port(host: Rtnetlink, index: int) -> None:
    with contextlib.suppress(OSError):
        host.delete_link(index)


def _await_forwarding(host: Rtnetlink, port: int) -> None:
    """Wait, with a timeout, until the bridge forwards to a port.

    A new veth has no carrier until the kernel's link watcher has run. Until then the bridge drops everything, even the
    gratuitous ARP.
    """
    deadline = time.monotonic() + _CARRIER_TIMEOUT_S
    while time.monotonic() < deadline and host.get_port_state(port) not in (None, BR_STATE_FORWARDING):
        time.sleep(_CARRIER_POLL_S)


def _remove_addresses(
    guest: Rtnetlink, interface: str, index: int, addresses: Sequence[Address] | None
) -> tuple[str, ...]:
    current = guest.list_addresses(index)
    removed = current if addresses is None else [str(address) for address in addresses if str(address) in current]
    kept = [cidr for cidr in current if cidr not in removed]
    remaining = merge_ipv6_prefixes([*kept, *_derive_remaining_ipv6(removed, kept)])
    _replace_addresses(guest, index, current, remaining)
    multicast_filter.apply_filter(interface, remaining)
    if not remaining:
        guest.delete_link(index)
    return tuple(removed)


def _replace_addresses(guest: Rtnetlink, index: int, old: Sequence[str], new: Sequence[str]) -> tuple[str, ...]:
    """Change an interface's addresses from `old` to `new`, and return those that were added."""
    if obsolete := [cidr for cidr in old if cidr not in new]:
        guest.delete_addresses(index, obsolete)
    return tuple(cidr for cidr in new if cidr not in old and guest.add_address(index, ip_interface(cidr)))


def _derive_remaining_ipv6(removed: Sequence[str], kept: Sequence[str]) -> list[str]:
    """Return the removed IPv6 addresses for the subnets in which their removed IPv4 address stays."""
    removed_ips = {ip_interface(cidr).ip for cidr in removed}
    return [
        f"{ipv6.ip}/{ipv6.max_prefixlen - ipv4.max_prefixlen + ipv4.network.prefixlen}"
        for ipv6 in map(ip_interface, removed)
        for ipv4 in map(ip_interface, kept)
        if isinstance(ipv6, IPv6Interface) and ipv4.ip == extract_ipv4(ipv6.ip) and ipv4.ip in removed_ips
    ]
