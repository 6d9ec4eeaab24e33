"""Routes in the router: follows the offers, the approvals and the host, and puts the resulting choice in force.

A host that knows of no route only listens: it has no timer, and loads none of the code that writes routes.
"""

import asyncio
import contextlib
import json
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from linux.nft.own_tables import ROUTES
from linux.nft.wire import NftError
from mesh.base.names import PeerName
from mesh.fwmark import get_mark
from mesh.tcp import LoopScheduler
from mesh.topology.states import PeerState
from weave_py.hosts.routes import approvals, forwarding, gateway
from weave_py.hosts.routes.choice import RouteState, Situation, choose_routes
from weave_py.hosts.routes.exit_file import ChosenExits, write_exits
from weave_py.hosts.routes.host_view import HostView, read_host_view
from weave_py.hosts.routes.offers import CHANNEL, OfferCodec, OfferReplica, OfferTable
from weave_py.hosts.routes.targets import DEFAULT_ROUTES, EXIT, Prefix, get_prefix
from weave_py.router.bridge.firewall.plan import MeshRoutes
from weave_py.router.daemon.core import Core
from weave_py.shared import systemd
from weave_py.shared.runtime.component import Component, Detail, OpenChannel, Report, Tasks
from weave_py.shared.runtime.metrics import MetricFamily, gauge
from weave_py.shared.runtime.reconciler import Reconciler
from weave_py.shared.runtime.timing import TIMING
from weave_py.shared.store.flag import StoredFlag
from weave_py.shared.store.store import StoreError

if TYPE_CHECKING:
    from weave_py.hosts.membership.members.component import MemberList
    from weave_py.hosts.routes.client import KernelRoutes
    from weave_py.hosts.routes.silence import GatewayWatch
    from weave_py.shared.runtime.report_types import RoutesReport

# Changes of the host's routes are polled, since a routing daemon makes them all the time.
_POLL_S = 0.5
# A gateway's new router that has sent no offer for this long has none.
_OFFER_WAIT_S = 40.0
_STORE_SETTLE_S = 0.2
# A gateway that shuts down forwards for this long after it has told its clients.
_HANDOVER_S = 0.5
_SHUT_DOWN = "the gateway has been shut down"


async def _resolve_directly(host: str) -> list[str]:
    # Importing dnslib takes time, and most hosts never need it.
    from weave_py.hosts.routes.lookup import resolve_directly

    return await resolve_directly(host)


class MeshRouting(Component):
    """This host's part in the routes: as a gateway, as their user, or both."""

    name = "routes"
    _replica: OfferReplica

    def __init__(self, core: Core, exits: ChosenExits | None) -> None:
        self.core, self._ourself = core, core.router.ourself
        self._stored_offers = StoredFlag(core.store, "route-offers", "{}")
        self._stored_requests = StoredFlag(core.store, "route-requests", "{}")
        self.requests = gateway.decode_requests(self._stored_requests.text)
        self.table = OfferTable(self._ourself, self._stored_offers.text)
        self.table.on_changed = self._on_offers_changed
        self.exits = exits
        self.members: MemberList | None = None
        # None in a mesh without an authority.
        self.approvals: Sequence[tuple[PeerName, str]] | None = None
        self._reconciler = Reconciler(self.name, self.update, core.log, interval=self._choose_interval)
        self._writer = Reconciler("route-offers", self._store_offers, core.log, settle=_STORE_SETTLE_S)
        self._updating = asyncio.Lock()
        if core.settings.key_file:
            self._follow_members()
        self.view = HostView()
        # The inputs of the view, of our offer and of the choice.
        self._host_version: object = None
        self._offer_inputs: object = None
        self._situation = self._describe_situation(frozenset())
        self.choice = choose_routes(self._situation, {})
        self._unconfirmed_since: dict[PeerName, float] = {}
        self._kernel: KernelRoutes | None = None
        self._watch: GatewayWatch | None = None
        # Whether the kernel may have our objects.
        self._is_installed = False
        self._has_forwarded = forwarding.is_forwarding_ours()
        # The first packet rules and the first queries must already see the previous router's routes.
        core.exposure.expect_mesh_routes(self._plan_forwarding())
        self._apply_names()

    def _follow_members(self) -> None:
        from weave_py.hosts.membership.members.component import MemberList

        self.members = members = self.core.daemon.get_component(MemberList)
        members.mergers[approvals.SECTION] = approvals.merge_sections

        def read_approvals() -> None:
            valid = set(members.map_valid_names().values()) - members.guests.keys()
            approved = approvals.list_approvals(members.sections.get(approvals.SECTION))
            self.approvals = [(peer, target) for peer, target in approved if peer in valid]
            self._reconciler.wake()

        members.observers.append(read_approvals)
        read_approvals()

    # --- life cycle ---

    def open_channels(self, open_channel: OpenChannel) -> None:
        self._replica = OfferReplica(CHANNEL, open_channel, OfferCodec(), self.table)

    def list_tasks(self) -> Tasks:
        return {self.name: self._keep_routes, "route-offers": lambda: self._writer.run(at_once=False)}

    async def _keep_routes(self) -> None:
        await self.core.exposure.restored.wait()
        if not self._has_routes():
            await asyncio.sleep(TIMING.cleanup_deferral)
        with contextlib.suppress(NftError, OSError):
            self._is_installed |= await asyncio.to_thread(ROUTES.exists)
        await self._reconciler.run()

    async def stop(self) -> None:
        if self._watch is not None and self._kernel is not None:
            self._watch.stop()
            self._kernel.close()
        with contextlib.suppress(StoreError):
            await self._store_offers()
        if len(self.requests) > 0 and await asyncio.to_thread(systemd.is_shutting_down):
            # Clients would take our goodbye for a restart, and wait seconds before they use a standby.
            offer = gateway.build_offer(self.requests, self.list_addresses(), "", self.view, _SHUT_DOWN)
            self.table.set_offer(self._ourself, offer)
            self._replica.publish(offer)
            await asyncio.sleep(_HANDOVER_S)

    def _on_offers_changed(self) -> None:
        self._reconciler.wake()
        self._writer.wake()

    async def _store_offers(self) -> None:
        await self._stored_offers.write(self.table.encode())

    # --- requests of the operator; they raise HostError, StoreError ---

    async def set_requests(self, requests: gateway.Requests) -> None:
        await self._stored_requests.write(json.dumps(requests))
        self.requests = requests
        await self.update()

    async def set_exits(self, peers: Sequence[PeerName]) -> None:
        exits = ChosenExits(tuple(peers), self.core.settings.bridge, get_mark()) if peers else None
        await asyncio.to_thread(write_exits, exits)
        self.exits = exits
        await self.update()

    # --- the choice ---

    def _has_routes(self) -> bool:
        has_objects = self._is_installed or self._has_forwarded
        return bool(self.table.offers or self.requests or self.exits or self.choice.routes or has_objects)

    def _choose_interval(self) -> float:
        return _POLL_S if self._has_routes() else 0.0

    async def update(self) -> None:
        """Bring our offer, the choice and the kernel up to date. Raises HostError, ExposeError."""
        if not (self._has_routes() or self.approvals):
            return
        async with self._updating:
            kernel, watch = await self._take_over()
            # Our own changes do not count, or each would make us read all routes again.
            model = self.core.host_model
            version = model.read_version(), model.count_route_changes() - kernel.route_changes
            if version != self._host_version:
                self.view = await asyncio.to_thread(read_host_view, self.core.settings.bridge)
                self._host_version = version
                kernel.suspect_routes()
            await self._update_offer(kernel)
            self._expire_offers()
            situation = self._describe_situation(watch.list_silent(self.table.offers, self.choice.redundant))
            if situation != self._situation:
                self._situation, self.choice = situation, choose_routes(situation, self.choice.next_hops)
                self._apply_names()
            await self._apply_routes(kernel)
        self._reconciler.wake(_POLL_S)

    async def _take_over(self) -> tuple[KernelRoutes, GatewayWatch]:
        """Begin with the gateways that the previous router has chosen."""
        if self._kernel is None or self._watch is None:
            from weave_py.hosts.routes import client, silence, table

            next_hops = await asyncio.to_thread(table.read_next_hops)
            self.choice = choose_routes(self._situation, next_hops)
            used = set(next_hops.values())
            inherited = [peer for peer, offer in self.table.offers.items() if used.intersection(offer.addresses)]
            scheduler, grace = LoopScheduler(asyncio.get_running_loop()), self.core.mesh.timing.restart_grace
            self._kernel = client.KernelRoutes(self._reconciler.wake, self.core.log)
            self._watch = silence.GatewayWatch(self.core.router, scheduler, inherited, grace, self._reconciler.wake)
        return self._kernel, self._watch

    def list_addresses(self) -> list[str]:
        """Return the addresses at which this host can be a gateway. They must have NAT, which brings replies back."""
        exposure = self.core.exposure
        masqueraded = [cidr for cidr in exposure.gateways if exposure.records.exposed[cidr]]
        if (ipam := self.core.ipam) is not None:
            masqueraded.sort(key=lambda cidr: not ipam.default_subnet.contains(cidr.ip))
        derived = (each for cidr in masqueraded[:1] for each in (cidr, exposure.families().derive_ipv6(cidr)))
        return [str(each.ip) for each in derived if each in exposure.list_addresses() and each is not None]

    async def _update_offer(self, kernel: KernelRoutes) -> None:
        if not (self.requests or self._has_forwarded or self._ourself in self.table.offers):
            return
        names, addresses, bridge = self.core.names, self.list_addresses(), self.core.settings.bridge
        server = names.serve_other_hosts() if names is not None and gateway.needs_name_server(self.requests) else ""
        inputs = self.requests, addresses, server, self.view, self.exits, kernel.table_changes
        if inputs == self._offer_inputs and (forwarding.is_forwarding() or not self.requests):
            return
        await asyncio.to_thread(forwarding.guard_forwarding, bridge, self.view, is_needed=bool(self.requests))
        self._has_forwarded = forwarding.is_forwarding_ours()
        # With an exit, the host's default route no longer leads to the site.
        view = self.view._replace(uplinks={}) if self.exits else self.view
        problem = "" if forwarding.is_forwarding() else "the gateway cannot set net.ipv4.ip_forward"
        offer = gateway.build_offer(self.requests, addresses, server, view, problem)
        self._offer_inputs = inputs
        if offer != self.table.full_state(self._ourself) or not self._replica.version.number:
            self.table.set_offer(self._ourself, offer)
            self._replica.publish(offer)

    def _expire_offers(self) -> None:
        """Forget the offers that a gateway's new router has not repeated, and the unused ones of absent hosts."""
        now, read_state = time.monotonic(), self.core.router.states.read_state
        unconfirmed = self.table.unconfirmed.intersection(self.table.offers)
        if absent := {peer for peer in unconfirmed if read_state(peer) is not PeerState.CONNECTED}:
            unconfirmed -= absent & {route.gateway for route in self.choice.routes if route.state is RouteState.DOWN}
        self._unconfirmed_since = {peer: self._unconfirmed_since.get(peer, now) for peer in unconfirmed}
        self.table.withdraw([peer for peer, since in self._unconfirmed_since.items() if now - since > _OFFER_WAIT_S])

    def list_mesh_targets(self) -> tuple[str, ...]:
        """Return the mesh's own networks and domain."""
        core = self.core
        networks = [cidr.network for cidr in core.exposure.list_addresses()]
        own = (*filter(None, [core.settings.ipalloc_range]), *networks, *core.exposure.aliases)
        return *dict.fromkeys(map(str, own)), *([core.dns.domain.lower().rstrip(".")] if core.dns else [])

    def _describe_situation(self, silent: frozenset[PeerName]) -> Situation:
        accepted, exposure = self.core.settings.accept_routes, self.core.exposure
        derived = (cidr for cidr in exposure.list_addresses() if cidr.version == 6)
        return Situation(
            self._ourself,
            self.table.offers,
            self.approvals,
            () if accepted is None and self.approvals is None else accepted,
            self.exits.peers if self.exits else (),
            self.list_mesh_targets(),
            [cidr.network for cidr in (*exposure.gateways, *(derived if exposure.gateways else ()))],
            self.view.local,
            silent - {self._ourself},
        )

    # --- its effects ---

    def _apply_names(self) -> None:
        if self.core.dns is not None:
            # With an exit, only queries from an address in the mesh reach an offered network's server.
            self.core.dns.set_zones(self.choice.zones, self.list_addresses() if self.exits else ())
        self.core.mesh.resolve_directly = _resolve_directly if self.choice.next_hops else None

    def _plan_forwarding(self) -> MeshRoutes:
        forwarded, accepted = self.choice.list_forwarded(), self._situation.accepted
        used: Sequence[Prefix] = ()
        if self.exits or (self.choice.next_hops and accepted is None):
            used = tuple(DEFAULT_ROUTES.values())
        elif self.choice.next_hops:
            used = tuple(filter(None, map(get_prefix, accepted or ())))
        offered, is_exit = tuple(filter(None, map(get_prefix, forwarded))), EXIT in forwarded
        lans, mtu = self.view.lans if is_exit else (), self.view.bridge_mtu if forwarded else 0
        return MeshRoutes(offered, is_exit, tuple(used), lans, mtu)

    async def _apply_routes(self, kernel: KernelRoutes) -> None:
        from weave_py.hosts.routes.table import Steering

        core, choice, forwarded, steering = self.core, self.choice, self._plan_forwarding(), None
        if choice.next_hops:
            ports = tuple(sorted(core.datapaths.list_vxlan_ports()))
            mesh = tuple(dict.fromkeys(self._situation.exposed))
            steering = Steering(core.settings.bridge, get_mark(), bool(self.exits), ports, mesh)
            self._is_installed = True
        if steering is not None and self.exits:
            routed = tuple(prefix for prefix in choice.next_hops if prefix.prefixlen)
            steering = steering._replace(
                name_server="".join(choice.zones[""]), routed=routed, offered=forwarded.offered
            )
        if self._is_installed:
            await kernel.update(steering, choice.next_hops, self.view)
            self._is_installed = steering is not None
        await core.exposure.set_mesh_routes(forwarded)

    # --- status ---

    def map_names(self) -> Mapping[str, PeerName]:
        """Return the hosts that can be gateways, by name."""
        if self.members is not None:
            return self.members.map_valid_names()
        return {self.core.router.nickname(peer): peer for peer in self.table.offers}

    def metrics(self) -> Iterable[MetricFamily]:
        counts = Counter(route.state.name.lower() for route in self.choice.routes)
        return [gauge("weave_routes", "Number of routes through gateways.", counts, "state")] if counts else ()

    def report(self, detail: Detail) -> Report:
        return {"Routes": self.describe()} if self.choice.routes or self.exits else {}

    def describe(self) -> RoutesReport:
        from weave_py.hosts.routes.listing import describe_routes

        exits = self.exits.peers if self.exits else ()
        return describe_routes(self.choice.routes, exits, self.map_names())
