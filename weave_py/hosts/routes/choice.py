"""Chooses the gateway of each target, and says why the others are not used. Sans-IO.

The first approved gateway that answers and reaches the target is chosen. It then stays while it works, even if a
preferred one returns, since each change breaks the masqueraded connections.
"""

from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from enum import StrEnum
from ipaddress import ip_address
from typing import NamedTuple

from mesh.base.names import PeerName
from weave_py.hosts.routes.offers import Offer
from weave_py.hosts.routes.targets import (
    DEFAULT_ROUTES,
    EXIT,
    OWN_ROUTES,
    Prefix,
    find_container,
    find_overlap,
    get_prefix,
    is_domain,
)


class RouteState(StrEnum):
    IN_USE = "in use"
    STANDBY = "stands by"
    FORWARDED = "offered by this host"
    AVAILABLE = "can be chosen"
    UNAPPROVED = "waits for approval"
    NOT_OFFERED = "approved, but not offered"
    NOT_USED = "not used"
    DOWN = "down"


class Route(NamedTuple):
    """The state of one gateway for one target."""

    target: str
    gateway: PeerName
    state: RouteState
    reason: str = ""


class Situation(NamedTuple):
    """All inputs of the choice."""

    ourself: PeerName
    offers: Mapping[PeerName, Offer]
    # The approved gateways and targets in order of preference; None in a mesh without an authority.
    approvals: Sequence[tuple[PeerName, str]] | None
    # The networks and domains within which this host uses offers; None for all.
    accepted: Sequence[str] | None
    exits: Sequence[PeerName] = ()
    # The mesh's networks and domain, and the networks in which this host has an address.
    mesh: Sequence[str] = ()
    exposed: Sequence[Prefix] = ()
    # The networks to which this host has routes of its own, each with its interface.
    local: Mapping[Prefix, str] = {}
    silent: Container[PeerName] = ()


class Choice(NamedTuple):
    """What a host does. The default does nothing."""

    routes: Sequence[Route] = ()
    # The next hop of each routed network; "" while it has no gateway.
    next_hops: Mapping[Prefix, str] = {}
    # The name servers by domain. Those of "" answer all other names; without any, such queries fail.
    zones: Mapping[str, Sequence[str]] = {}
    # The gateways that have a standby, or are one.
    redundant: Collection[PeerName] = ()

    def list_forwarded(self) -> list[str]:
        """Return the targets to which this host forwards for others."""
        return [route.target for route in self.routes if route.state is RouteState.FORWARDED]


def choose_routes(situation: Situation, current: Mapping[Prefix, str]) -> Choice:
    """Return the choice. `current` has the next hops so far."""
    chooser = _Chooser(situation, current)
    for target, gateways in chooser.list_candidates().items():
        if is_domain(target):
            chooser.choose_name_servers(target, gateways)
        else:
            chooser.choose_gateway(target, gateways)
    chooser.exempt_own_networks()
    return Choice(chooser.routes, chooser.next_hops, chooser.zones, chooser.redundant)


class _Chooser:
    def __init__(self, situation: Situation, current: Mapping[Prefix, str]) -> None:
        self._situation, self._current = situation, current
        self._interfaces = {str(network): interface for network, interface in situation.local.items()}
        self._local, self._mesh = frozenset(self._interfaces), tuple(situation.mesh)
        self._accepted = None if situation.accepted is None else frozenset(situation.accepted)
        self._own_targets = situation.offers.get(situation.ourself, Offer()).targets
        self.routes: list[Route] = []
        self.next_hops: dict[Prefix, str] = dict.fromkeys(DEFAULT_ROUTES.values(), "") if situation.exits else {}
        self.zones: dict[str, list[str]] = {"": []} if situation.exits else {}
        self.redundant: set[PeerName] = set()
        # The IP versions in which this host can send to each gateway.
        self._versions = {peer: self._list_versions(offer.addresses) for peer, offer in situation.offers.items()}

    def _list_versions(self, addresses: Iterable[str]) -> set[int]:
        return {ip.version for ip in map(ip_address, addresses) if any(ip in net for net in self._situation.exposed)}

    def list_candidates(self) -> dict[str, list[PeerName]]:
        """Return each target's possible gateways in order of preference, and record why the others are none."""
        offers, approvals = self._situation.offers, self._situation.approvals
        offered = dict.fromkeys((peer, target) for peer in sorted(offers) for target in offers[peer].targets)
        approved = offered if approvals is None else dict.fromkeys(approvals)
        candidates: dict[str, list[PeerName]] = {}
        for peer, target in approved | offered:
            if (peer, target) not in offered:
                self.routes.append(Route(target, peer, RouteState.NOT_OFFERED))
            elif (peer, target) not in approved:
                self.routes.append(Route(target, peer, RouteState.UNAPPROVED))
            elif (route := self._explain_unused(target, peer)) is not None:
                self.routes.append(route)
            else:
                candidates.setdefault(target, []).append(peer)
        if EXIT in candidates:
            candidates[EXIT].sort(key=self._situation.exits.index)
        return candidates

    def _explain_unused(self, target: str, peer: PeerName) -> Route | None:
        situation, prefix, own = self._situation, get_prefix(target), self._own_targets
        if peer == situation.ourself and not is_domain(target):
            return Route(target, peer, RouteState.FORWARDED, own[target])
        if target == EXIT:
            if peer not in situation.exits:
                return Route(target, peer, RouteState.AVAILABLE)
        elif overlap := find_overlap(target, self._mesh):
            return Route(target, peer, RouteState.NOT_USED, f"it overlaps the mesh's {overlap}")
        elif peer != situation.ourself and not self._is_accepted(target):
            return Route(target, peer, RouteState.NOT_USED, "it is not within --accept-routes")
        elif prefix is not None and target in own:
            # Two gateways that have lost their network would send its packets to each other.
            return Route(target, peer, RouteState.NOT_USED, "this host offers it too")
        version = prefix.version if prefix else 4
        if version not in self._versions[peer] and situation.offers[peer].find_address(version):
            reason = "this host has no address in the gateway's subnet: run 'weave expose'"
            return Route(target, peer, RouteState.NOT_USED, reason)
        return None

    def _is_accepted(self, target: str) -> bool:
        return self._accepted is None or bool(find_container(target, self._accepted))

    def choose_gateway(self, target: str, gateways: Sequence[PeerName]) -> None:
        offers, prefix = self._situation.offers, get_prefix(target) or DEFAULT_ROUTES[4]
        # A gateway's own report is certain, but its silence may be our fault. So a silent one is the last resort.
        connected = [peer for peer in gateways if not offers[peer].targets[target]]
        working = [peer for peer in connected if peer not in self._situation.silent]
        chosen = next(iter(usable := working or connected), None)
        if len(usable) > 1:
            present = self._current.get(prefix)
            chosen = min(usable, key=lambda peer: present not in offers[peer].addresses)
        self.next_hops[prefix] = "" if chosen is None else offers[chosen].find_address(prefix.version)
        if target == EXIT and chosen is not None:
            self._choose_exit(offers[chosen], has_ipv6=6 in self._versions[chosen])
        interface = self._interfaces.get(find_container(target, self._local), "")
        if len(connected) > 1 and not interface:
            self.redundant.update(connected)
        for peer in gateways:
            if interface:
                state, reason = RouteState.NOT_USED, f"this host has a route of its own, by {interface}"
            elif peer in working:
                state, reason = RouteState.IN_USE if peer == chosen else RouteState.STANDBY, ""
            else:
                state, reason = RouteState.DOWN, offers[peer].targets[target] or "the gateway does not answer"
            self.routes.append(Route(target, peer, state, reason))

    def exempt_own_networks(self) -> None:
        """Keep a network that this host offers from the gateway of a wider one, which would send its packets back."""
        lengths = {prefix.prefixlen for prefix in self.next_hops} - {0} if self._own_targets else ()
        for own in filter(None, map(get_prefix, self._own_targets)):
            if any(own.supernet(new_prefix=length) in self.next_hops for length in lengths if length < own.prefixlen):
                self.next_hops[own] = OWN_ROUTES

    def _choose_exit(self, offer: Offer, *, has_ipv6: bool) -> None:
        self.zones[""] = [offer.name_server] if offer.name_server else []
        if has_ipv6 and offer.routes_ipv6:
            self.next_hops[DEFAULT_ROUTES[6]] = offer.find_address(6)

    def choose_name_servers(self, domain: str, gateways: Sequence[PeerName]) -> None:
        """Ask the gateways, which ask the site's server. In another LAN with its prefix, a stranger has its address."""
        situation = self._situation
        if situation.ourself in gateways:
            self.zones[domain] = [situation.offers[situation.ourself].targets[domain]]
        else:
            by_silence = sorted(gateways, key=lambda peer: peer in situation.silent)
            self.zones[domain] = list(filter(None, (situation.offers[peer].name_server for peer in by_silence)))
        for peer in gateways:
            state, reason = RouteState.IN_USE, f"its name server is {situation.offers[peer].targets[domain]}"
            if peer in situation.silent or not situation.offers[peer].name_server:
                state, reason = RouteState.DOWN, "the gateway does not answer"
            self.routes.append(Route(domain, peer, state, reason))
