"""Connects a container to the bridge and disconnects it: a veth pair with MTU, addresses, routes, multicast rules.

Each step accepts what an earlier, possibly interrupted run did. An attach that fails removes what it made. The
container's offloads stay on, because the TAP port gets finished frames from the kernel. Calls for one container are
serialised.
"""

import contextlib
import hashlib
import time
from collections.abc import Sequence
from ipaddress import IPv4Network
from typing import NamedTuple

from linux import netns
from linux.errors import HostError
from linux.netlink.addresses import Address, remove, restore
from linux.netlink.iproute import IPRoute
from linux.netlink.links import addresses
from linux.netlink.rtnetlink import Link, Route, Rtnetlink
from linux.nft.wire import NftError
from linux.sysctl import refuse_advertisements
from weave_py.host import inet6
from weave_py.host.bridge.device import error_text
from weave_py.host.containers import multicast_filter as multicast
from weave_py.host.containers.gratuitous_arp import announce

INTERFACE = "ethwe"
_ID_SIZE = 7
_NAMES_TRIED = 8
_MIN_MTU = 68
_STATE_FORWARDING = 3
_CARRIER_LIMIT_S = 2.0
_CARRIER_POLL_S = 0.002


class Attachment(NamedTuple):
    """An attached container: its interface with MAC address and MTU (octets), all its addresses, and the new ones.

    `created`: the interface is new.
    """

    host_interface: str
    interface: str
    mac: str
    mtu: int
    addresses: tuple[str, ...]
    added: tuple[str, ...]
    created: bool


def host_names(identity: str) -> tuple[str, str]:
    """The names of the pair on the host: the port, and the temporary name of the other end."""
    packed = identity.encode(errors="surrogateescape")
    short = identity if len(packed) <= _ID_SIZE else hashlib.sha256(packed).hexdigest()[:_ID_SIZE]
    return f"vethwepl{short}", f"vethwepg{short}"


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
) -> Attachment:
    """Connect a container, given by name or by the descriptor of its namespace. Blocks for milliseconds.

    `mtu` in octets, by default the bridge's. `identity`: names the port on the host, by default made from the target.
    `alias`: text stored with the port. `mac`: that of a new interface, by default a random one. Raises HostError.
    """
    wanted = [*routes, Route(IPv4Network(multicast.GROUPS))] if multicast_route else routes
    with netns.opened(target) as container, netns.locked(container), Rtnetlink() as host:
        try:
            master = _bridge(host, bridge, mtu)
            join = _Join(host, container, identity or container.identity, master, interface, hairpin, alias, mac)
            made = netns.inside(container.descriptor, lambda: join.run(mtu or master.mtu, addresses, wanted))
            if made.created:
                refuse_advertisements(made.host_interface)
            return made
        except (NftError, OSError) as error:
            raise HostError(f"unable to attach {_named(target)}: {error_text(error)}") from error


def detach(
    target: str | int, addresses: Sequence[Address] | None = None, *, interface: str = INTERFACE
) -> tuple[str, ...]:
    """Remove addresses, by default all; with the last one the interface goes. Returns the removed ones, `ip/prefix`."""
    with netns.opened(target) as container, netns.locked(container), Rtnetlink() as host:

        def work() -> tuple[str, ...]:
            with Rtnetlink() as there:
                own = _find_port(host, there, container.descriptor, interface) is not None
            return _withdraw(interface, addresses) if own else _gone(interface)

        try:
            return netns.inside(container.descriptor, work)
        except (NftError, OSError) as error:
            raise HostError(f"unable to detach {_named(target)}: {error_text(error)}") from error


def _named(target: str | int) -> str:
    return target if isinstance(target, str) else "the container"


def _bridge(host: Rtnetlink, name: str, mtu: int | None) -> Link:
    """The bridge. Raises HostError if there is none, or if it does not take this MTU."""
    link = host.link(name)
    if link is None:
        raise HostError(f"bridge {name} does not exist: is the router running?")
    check_mtu(link, mtu)
    return link


def check_mtu(bridge: Link, mtu: int | None) -> None:
    """Check that a bridge takes ports with this MTU. Raises HostError."""
    if mtu is not None and not _MIN_MTU <= mtu <= bridge.mtu:
        raise HostError(f"MTU {mtu} is out of range: bridge {bridge.name} takes {_MIN_MTU} to {bridge.mtu}")


def _find_port(host: Rtnetlink, there: Rtnetlink, descriptor: int, interface: str) -> Link | None:
    """The port on this host behind the container's interface; None if the interface does not exist.

    Raises HostError if the interface leads elsewhere: then it is not ours to change.
    """
    inner = there.link(interface)
    if inner is None:
        return None
    here = host.namespace_number(descriptor)
    port = None if inner.peer is None or here is None else host.link_at(inner.peer)
    if port is None or (port.peer, port.peer_namespace) != (inner.index, here):
        raise HostError(
            f"interface {interface} of the container was not made by weave on this host: "
            "detach it where it was attached, or remove or rename it"
        )
    return port


class _Join(NamedTuple):
    """Connects one container. Runs in the container's namespace; `host` is a netlink session of the host's."""

    host: Rtnetlink
    container: netns.Namespace
    identity: str
    bridge: Link
    interface: str
    hairpin: bool
    alias: str
    mac: str

    def run(self, mtu: int, wanted: Sequence[Address], routes: Sequence[Route]) -> Attachment:
        """Do all steps; if one fails, a new interface is removed again."""
        with Rtnetlink() as there:
            port, created = self._ensure(there, mtu)
            try:
                link = there.link(self.interface)
                if link is None:
                    raise HostError(f"interface {self.interface} of the container was removed meanwhile")
                made = self._configure(there, link, port, created, wanted)
                _await_forwarding(self.host, port.index)
                self._finish(there, link, made, wanted, routes)
            except BaseException:
                if created:
                    _delete(self.host, port.index)
                raise
        return made

    # --- veth pair ---

    def _ensure(self, there: Rtnetlink, mtu: int) -> tuple[Link, bool]:
        """The port, on the bridge and up, with its other end in the container; and whether it is new."""
        existing = _find_port(self.host, there, self.container.descriptor, self.interface)
        if existing is not None:
            self._plug(existing)
            return existing, False
        name = self._free_name(there)
        # Create the other end in the container: moving and renaming it takes the kernel many times as long.
        self.host.add_veth(name, mtu, self.interface, self.container.descriptor, self.mac)
        port = self.host.link(name)
        if port is None:
            raise HostError(f"port {name} was removed meanwhile")
        try:
            self._plug(port)
        except BaseException:
            _delete(self.host, port.index)
            raise
        return port, True

    def _plug(self, port: Link) -> None:
        if port.master != self.bridge.index:
            self.host.set_master(port.index, self.bridge.index)
            # Set the bridge's MTU again, which would otherwise become that of the smallest port.
            self.host.set_mtu(self.bridge.index, self.bridge.mtu)
        self.host.set_up(port.index)
        self.host.set_hairpin(port.index, self.hairpin)
        if self.alias and self.alias != port.alias:
            self.host.set_alias(port.index, self.alias)

    def _free_name(self, there: Rtnetlink) -> str:
        """A free name for the port, made from the identity; an unfinished port with this name is removed."""
        for attempt in range(_NAMES_TRIED):
            plain = self.interface == INTERFACE and attempt == 0
            port, guest = host_names(self.identity if plain else f"{self.identity} {self.interface} {attempt}")
            taken = self.host.link(port)
            if taken is not None and self._unfinished(there, taken, guest):
                self.host.delete_link(taken.index)
                taken = None
            if taken is None:
                return port
        raise HostError(f"no free name for a port of {self.identity}: too many links begin with vethwepl")

    def _unfinished(self, there: Rtnetlink, port: Link, guest: str) -> bool:
        """Whether a port's other end has the name that Weave Net gives it before moving it into the container."""
        if port.peer is None:
            return False
        if port.peer_namespace is None:
            other = self.host.link_at(port.peer)
        elif port.peer_namespace == self.host.namespace_number(self.container.descriptor):
            other = there.link_at(port.peer)
        else:
            return False
        return other is not None and other.name == guest

    # --- in the container ---

    def _configure(
        self, there: Rtnetlink, link: Link, port: Link, created: bool, wanted: Sequence[Address]
    ) -> Attachment:
        refuse_advertisements(self.interface)
        if any(address.version == 6 for address in wanted):
            inet6.switch_on("lo")
            inet6.prepare(self.interface)
        there.tune_neighbours(link.index)
        had = there.addresses(link.index)
        added: list[str] = []
        try:
            for text, address in {str(address): address for address in wanted}.items():
                if text not in had and there.add_address(link.index, address):
                    added.append(text)
            have = (*had, *added)
            multicast.limit(self.interface, have)
            there.set_up(link.index)
        except BaseException:
            _take_back(self.interface, link.index, added, had)
            raise
        return Attachment(port.name, self.interface, link.mac, link.mtu, have, tuple(added), created)

    def _finish(
        self, there: Rtnetlink, link: Link, made: Attachment, wanted: Sequence[Address], routes: Sequence[Route]
    ) -> None:
        """Announce the addresses, then add routes. The multicast route is last, since start-up scripts wait for it."""
        try:
            announce(self.interface, made.mac, wanted)
            gateways = [route.gateway for route in routes if route.gateway is not None]
            for route in routes:
                # A gateway must be on-link on this interface, even if another interface has the same route to it.
                to_gateway = route.gateway is None and any(gateway in route.destination for gateway in gateways)
                there.add_route(link.index, route, append=to_gateway)
        except BaseException:
            had = [text for text in made.addresses if text not in made.added]
            _take_back(self.interface, link.index, made.added, had)
            raise


def _delete(host: Rtnetlink, index: int) -> None:
    with contextlib.suppress(OSError):
        host.delete_link(index)


def _await_forwarding(host: Rtnetlink, port: int) -> None:
    """Wait until the bridge forwards to a port, at most two seconds.

    A new veth counts as down until the kernel's link watcher has run, which a busy host delays by up to a second. Until
    then the bridge drops everything, even the announcement of an address.
    """
    deadline = time.monotonic() + _CARRIER_LIMIT_S
    while time.monotonic() < deadline:
        if host.port_state(port) in (None, _STATE_FORWARDING):
            return
        time.sleep(_CARRIER_POLL_S)


# --- detaching ---


def _take_back(interface: str, index: int, added: Sequence[str], had: Sequence[str]) -> None:
    with IPRoute() as ip:
        for text in added:
            remove(ip, index, text)
    multicast.limit(interface, had)


def _withdraw(interface: str, wanted: Sequence[Address] | None) -> tuple[str, ...]:
    with IPRoute() as ip:
        index = ip.link_lookup(ifname=interface)[0]
        have = addresses(index)
        leaving = have if wanted is None else [str(address) for address in wanted if str(address) in have]
        for text in leaving:
            remove(ip, index, text)
        staying = [text for text in have if text not in leaving]
        restore(ip, index, staying)
        multicast.limit(interface, staying)
        if not staying:
            ip.link("del", index=index)
        return tuple(leaving)


def _gone(interface: str) -> tuple[str, ...]:
    """The interface does not exist any more; remove its multicast rules if there are any."""
    multicast.limit(interface, ())
    return ()
