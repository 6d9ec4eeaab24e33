"""Confines the guests of the document: in the data paths, the routes, the bindings and DNS.

A guest may withhold the document that lists it from a host that was off. Its certificate shows that it was invited as
one, so it counts as a guest without addresses until a document gives it groups.
Source: docs/protocol/host-keys.md, "Guests".
"""

from collections.abc import Collection, Mapping
from ipaddress import ip_address

from mesh.base.names import PeerName
from mesh.overlay.guests import Guests
from weave_py.hosts.membership.authenticator import KeyAuthenticator
from weave_py.hosts.membership.members.component import MemberList
from weave_py.router.daemon.core import Core
from weave_py.shared.runtime.component import Component, Tasks
from weave_py.shared.runtime.finding import Severity, abbreviate_names
from weave_py.shared.runtime.problems import Problem, ProblemType
from weave_py.shared.runtime.reconciler import Reconciler

# The authority confirms a guest's address within this time.
_CONFIRMATION_S = 10.0
_GUEST_ADDRESSES = ProblemType(
    "guest-addresses",
    "containers",
    Severity.WARNING,
    "this host is a guest, so the mesh drops the packets of {addresses}",
    "a guest has no containers, and only the address that 'weave members' shows; if that is none, start the "
    "router of the host that invited",
)


class Confinement(Component):
    """The component that passes the guests on to the router's parts. Without any, it changes nothing."""

    def __init__(self, core: Core, members: MemberList, authenticator: KeyAuthenticator) -> None:
        self._core, self._members, self._authenticator = core, members, authenticator
        # The document's guests, which may include this host.
        self._listed: Guests = {}
        # What the data paths have: the confined peers, and whether this host is a guest.
        self._applied: tuple[Guests, bool] = {}, False
        self._problem = Problem(_GUEST_ADDRESSES, core.log)
        members.observers.append(self._apply_document)
        authenticator.on_authenticated = self._confine_links
        self._checker = Reconciler("guest", self._check_own_addresses, core.log, settle=_CONFIRMATION_S)
        core.bindings.observers.append(self._on_binding_changed)
        self._apply_document(is_stored=True)

    def list_tasks(self) -> Tasks:
        return {"guest": self._checker.run}

    def _apply_document(self, *, is_stored: bool = False) -> None:
        previous = self._listed
        names = {member.peer: member.name for member in self._members.list_valid()}
        # A revoked guest's names and bindings last until it has left the topology.
        revoked: Guests = {peer: () for peer in previous if peer not in names and self._core.router.knows(peer)}
        self._listed = {**revoked} | {
            peer: tuple(ip_address(text).packed for text in texts) for peer, texts in self._members.guests.items()
        }
        self._confine_links()
        if not (self._listed or previous):
            return
        self._restrict_state(names)
        self._checker.wake(0 if self._problem.is_set else None)
        # The kernel keeps a former member's path for a while. An invited host has never had one.
        for member in () if is_stored else self._members.list_valid():
            if member.joined and member.peer in self._listed and member.peer not in previous:
                self._core.datapaths.expel_peer(member.peer)

    def _confine_links(self) -> None:
        guests: dict[PeerName, Collection[bytes]] = dict(self._listed)
        guests |= dict.fromkeys(self._authenticator.list_unlisted_guests(), ())
        is_guest = guests.pop(self._core.router.ourself, None) is not None
        if (guests, is_guest) != self._applied:
            self._applied = guests, is_guest
            self._core.datapaths.set_guests(guests, is_guest=is_guest)

    def _restrict_state(self, names: Mapping[PeerName, str]) -> None:
        core, router = self._core, self._core.router
        if (leaves := frozenset(self._listed)) != router.routes.leaves:
            router.routes.leaves = leaves
            router.request_routes()
            router.connection_maker.request_search()
        core.bindings.table.ignore_hosts(others := leaves - {router.ourself})
        if core.dns is not None:
            core.dns.restrict_hosts({peer: (names.get(peer, ""), self._listed[peer]) for peer in others})
        if core.ipam is not None:
            core.ipam.is_guest = router.ourself in leaves

    def _on_binding_changed(self, address: bytes) -> None:
        if self._core.router.ourself in self._listed:
            self._checker.wake()

    async def _check_own_addresses(self) -> None:
        permitted = self._listed.get(self._core.router.ourself)
        if permitted is not None and (dropped := self._core.bindings.table.own().keys() - {*permitted}):
            self._problem.set(addresses=abbreviate_names([str(ip_address(each)) for each in sorted(dropped)]))
        else:
            self._problem.clear()
