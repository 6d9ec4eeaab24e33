"""This host's addresses in the overlay (`weave expose`), and the packet rules, which it restores if they are removed.

The bridge and the rules follow `HostRecords`, and nothing here is inferred from them. Records are stored before they
take effect, so restarts and reboots restore them.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection, Sequence
from functools import partial
from ipaddress import (
    IPv4Address,
    IPv4Interface,
    IPv4Network,
    IPv6Address,
    IPv6Interface,
    IPv6Network,
    ip_address,
    ip_network,
)

from linux.errors import HostError
from linux.netlink import conntrack
from linux.netlink.rtnetlink import Rtnetlink
from linux.netlink.rtnetlink.events import is_ipv4_address_change
from linux.netlink.session import Session
from linux.nft.events import watch_tables
from mesh.base.notices import Notices
from mesh.base.text import sanitise_text
from weave_py.router.bridge import expose as host_expose
from weave_py.router.bridge import host_addresses
from weave_py.router.bridge.device import pin_mac
from weave_py.router.bridge.firewall import forward_chain, isolated_subnets
from weave_py.router.bridge.firewall.chains import FROM_CLUSTERS
from weave_py.router.bridge.firewall.docker_rules import list_network_bridges
from weave_py.router.bridge.firewall.plan import DockerBridge, FirewallPlan, MeshRoutes
from weave_py.router.bridge.firewall.rules import TABLE, Firewall, has_inbound_filter
from weave_py.router.bridge.firewall.underlay_bridges import UnderlayBridges, may_change_uplinks
from weave_py.router.bridge.forwarding6 import enable_ipv6_forwarding
from weave_py.router.bridge.host_model import HostModel
from weave_py.router.bridge.problems.devices import ROUTING_UNRESTRICTED, RULES_NOT_RESTORED
from weave_py.router.bridge.unicast import describe_unusable
from weave_py.shared.http.messages import HttpRoutes, Request, Response
from weave_py.shared.ipam.inet6 import Families
from weave_py.shared.runtime.component import Component, Detail, Report
from weave_py.shared.runtime.errors import ExposeError
from weave_py.shared.runtime.problems import Problem
from weave_py.shared.runtime.reconciler import Poll, Reconciler
from weave_py.shared.runtime.timing import TIMING
from weave_py.shared.store.host_records import HostRecords
from weave_py.shared.store.store import Store, StoreError

_RULES_CHECK_PAUSE_S = 0.5  # rate limit, for programs that add many addresses
_RULES_RETRY_S = 2.0
_ALIASES_KEY, _NODES_KEY = "cluster-aliases", "node-addresses"


class Exposure(Component):
    """The exposed addresses. Changes are made one at a time, and raise ExposeError.

    The rules follow `docker_bridge`, and the bridges that `find_underlay` finds for the addresses of `list_peers`.
    `records` replaces the stored ones, which a start on a full disk cannot update.
    """

    name = "packet-rules"

    def __init__(
        self,
        plan: FirewallPlan,
        host: HostModel,
        store: Store,
        log: logging.Logger,
        docker_bridge: str = "",
        list_peers: Callable[[], Collection[str]] = frozenset,
        find_underlay: Callable[[Collection[str]], UnderlayBridges] = lambda peers: UnderlayBridges(),
        records: HostRecords | None = None,
    ) -> None:
        self.bridge = plan.bridge
        self.docker_bridge = docker_bridge
        self._rules = Firewall(plan)
        self._host = host
        self._store = store
        self._log = log
        self._list_peers = list_peers
        self._find_underlay = find_underlay
        self._peers: Collection[str] = frozenset()
        self._obstacles = Notices(log, logging.WARNING)
        # The versions of the host and of the rules at the last check.
        self._checked_host: object = None
        self._checked_rules: object = None
        self.on_docker_changed: Callable[[], None] = lambda: None
        # Called after the check that follows a change of the ruleset, so that other tables need no polling for it.
        self.on_rules_checked: Callable[[], None] = lambda: None
        # The DNS server replaces this. Its record may date from a start with other settings.
        self.serves_dns_at: Callable[[IPv4Address], bool] = lambda ip: False
        # The DNS server sets this if containers may know its IPv6 address, whichever families new ones get.
        self.keeps_dns6 = False
        # The lock is held while addresses of the bridge change.
        self.lock = asyncio.Lock()
        # `load` sets this. Until then, neither the bridge nor the plan need have the recorded addresses.
        self.restored = asyncio.Event()
        self.failure = Problem(RULES_NOT_RESTORED, log, threshold=3)
        self._unmarked = Problem(ROUTING_UNRESTRICTED, log)
        # The packets that the rules have dropped, and not routed in each direction, as last read.
        self._counters = 0, 0, 0
        self.records = store.host_records() if records is None else records
        # The exposed addresses that date from before this start, each with whether the bridge had lost it.
        self.carried_over: dict[IPv4Interface, bool] = {}
        # IPAM replaces this, since the IPv6 prefix may depend on the ring.
        self.families: Callable[[], Families] = Families
        self._applied_families: Families | None = None

    @property
    def exposed(self) -> tuple[IPv4Interface, ...]:
        return tuple(self.records.exposed)

    @property
    def gateways(self) -> tuple[IPv4Interface, ...]:
        """The addresses that were exposed on purpose. An upgraded IPv6-only host merely keeps its DNS address open."""
        exposed, dns, inherited = self.records
        if exposed == {dns: False} and dns in inherited and 4 not in self.families().order:
            return ()
        return tuple(address for address in exposed if address not in self.records.list_presumed())

    @property
    def nodes(self) -> frozenset[IPv4Address | IPv6Address]:
        """The machines of the cluster, which are known from the start of a router that has run before."""
        return self._rules.plan.nodes or frozenset()

    @property
    def dns_address(self) -> IPv4Interface | None:
        """The bridge's address for the DNS server, from this process or an earlier one."""
        return self.records.dns

    @property
    def dns_lease(self) -> IPv4Address | None:
        """The address that this host holds only for the DNS server."""
        return host_addresses.find_dns_lease(self._rules.plan)

    @property
    def docker_address(self) -> str:
        """The address of Docker's bridge; empty if it has none."""
        return "" if self._rules.plan.docker is None else self._rules.plan.docker.address

    @property
    def aliases(self) -> tuple[IPv4Network | IPv6Network, ...]:
        """The address ranges of joined Kubernetes clusters, from this process or an earlier one."""
        return self._rules.plan.aliases

    @property
    def plan(self) -> FirewallPlan:
        return self._rules.plan

    def list_addresses(self) -> tuple[IPv4Interface | IPv6Interface, ...]:
        """Return all addresses that the bridge should have."""
        presumed = self.records.list_presumed()
        return tuple(address for address in host_addresses.list_addresses(self._rules.plan) if address not in presumed)

    def choose_dns_address(self, leases: Sequence[IPv4Interface], subnet_bits: int) -> IPv4Interface:
        """Return the DNS server's address, given the host's leases in the default subnet and its prefix length."""
        return host_addresses.choose_dns_address(self._rules.plan, leases, subnet_bits)

    def is_own(self, ip: IPv4Address | IPv6Address) -> bool:
        """Return whether an address on the bridge is this host's, and not another program's."""
        return any(ip == address.ip for address in (*self.exposed, *self.list_addresses()))

    def add_routes(self, routes: HttpRoutes) -> None:
        """Add the HTTP routes.

        Weave Net's command line removes an address by itself. This router owns the rules, so it needs DELETE.
        """

        async def expose(request: Request) -> Response:
            await self.expose(read_cidr(request), masquerade=not request.flag("skipNAT"))
            return Response(status=204)

        async def hide(request: Request) -> Response:
            remark = await self.hide(read_cidr(request))
            return Response(f"{remark}\n") if remark else Response(status=204)

        routes.add("POST", "/expose/{ip}/{prefixlen}", expose)
        routes.add("DELETE", "/expose/{ip}/{prefixlen}", hide)

    async def prepare_report(self) -> None:
        rules = self._rules
        self._counters = await asyncio.to_thread(
            lambda: (rules.count_dropped(), rules.count_unrouted(), rules.count_unrouted(outbound=True))
        )

    def report(self, detail: Detail) -> Report:
        plan, (dropped, unrouted, unrouted_out) = self._rules.plan, self._counters
        return {
            "Exposure": {
                "Addresses": [{"Address": str(cidr), "Masquerade": nat} for cidr, nat in (plan.exposed or {}).items()],
                "Found": list(map(str, self.records.inherited)),
                "IPv6": list(map(str, plan.list_addresses6())),
                "NamesAddress": str(plan.dns_only or ""),
                "NoMasqueradeTo": list(map(str, plan.no_masq_to)),
                "Obstacles": self._obstacles.current,
                "OpenBridges": [
                    {"Name": sanitise_text(name), "Reason": reason.value, "HasContainers": containers}
                    for name, reason, containers in plan.underlay.bridges
                ],
                "BridgedPeers": [{"Bridge": sanitise_text(name), "Address": ip} for name, ip in plan.underlay.peers],
                "Drops": {"to-mesh-ports": dropped},
                "RouteFrom": None if plan.route_from is None else list(map(str, plan.route_from)),
                "NotRouted": unrouted,
                "RouteTo": list(map(str, plan.route_to or ())),
                "NotRoutedOut": unrouted_out,
            }
        }

    # --- start and periodic checks ---

    async def load(self) -> None:
        """Restore the stored addresses and write the rules. Errors are logged, and `run` retries the rules."""
        self._peers = self._list_peers()
        try:
            await asyncio.to_thread(self._restore_addresses)
        except (HostError, StoreError, OSError) as error:
            self._log.error("%s", error)
        self._unmarked.set_error(self._rules.marks_error)
        self.restored.set()

    async def run(self) -> None:
        """Check the rules at intervals, if the host or the peers have changed.

        A change of Docker's address is applied at once, since the engine then starts its containers. So is one of
        iptables-nft, since an appended rule has no effect until ours have moved behind it, and one of our own table if
        that keeps other machines out of the mesh, or leads queries to a host's DNS server.
        """
        tables: list[Session] = []
        is_node = self._rules.plan.is_node
        poll = Poll(
            lambda: is_node or forward_chain.is_legacy_in_use(),
            lambda: self._host.read_rule_versions() != self._checked_rules,
            TIMING.node_check if is_node else 1.0,
            blocks=True,
        )
        step = partial(self._check_if_changed, tables)
        reconciler = Reconciler(
            self.name, step, self._log, interval=TIMING.rules_check, retry=_RULES_RETRY_S, poll=poll
        )
        # On a node, each change of a policy would wake us, so it polls.
        is_urgent = bool(self._rules.plan.route_from) or not is_node
        with contextlib.ExitStack() as stack:
            # A kernel without nftables is reported when the rules are written.
            with contextlib.suppress(OSError):
                tables.append(stack.enter_context(watch_tables(forward_chain.TABLE)))
                if is_urgent:
                    tables.append(stack.enter_context(watch_tables(TABLE)))
            if self.docker_bridge or is_urgent:
                stack.enter_context(self._host.observe(lambda events: reconciler.wake(), is_ipv4_address_change))
            # The mesh's ports are closed to a bridge until it is known to have the uplink.
            stack.enter_context(self._host.observe(lambda events: reconciler.wake(), may_change_uplinks))
            has_docker_changed = await asyncio.to_thread(self._find_docker_bridge) != self._rules.plan.docker
            await reconciler.run([session.fileno() for session in tables], at_once=has_docker_changed)

    async def _check_if_changed(self, tables: Sequence[Session]) -> None:
        """Check the rules if the host or the ruleset has changed.

        Only a failed write makes the router unready. A failed read is raised, so that it is reported and retried.
        """
        for session in tables:
            session.drain()
        self._peers = self._list_peers()
        host, rules = (self._host.read_version(), self._peers), await asyncio.to_thread(self._host.read_rule_versions)
        is_suspect = rules != self._checked_rules or self.failure.is_set
        if not is_suspect and host == self._checked_host and not self._has_conntrack_begun():
            return
        previous_address, missing = self.docker_address, tuple[str, ...]()
        try:
            with self.failure.catch_errors(forward_chain.RulesWriteError):
                await asyncio.to_thread(self._adapt_rules)
                if is_suspect and (missing := await asyncio.to_thread(self._rules.restore_missing)):
                    self._log.info("Reloading after iptables flush: %s", ", ".join(missing))
        finally:
            if self.docker_address != previous_address:
                self.on_docker_changed()
        self._unmarked.set_error(self._rules.marks_error)
        if is_suspect and not self.failure.is_set:
            self.on_rules_checked()
            self._obstacles.replace(*await asyncio.to_thread(self._rules.describe_blocking_chains))
        # The version of a legacy table is its content, which a second flush would bring back.
        self._checked_host, self._checked_rules = host, None if missing else rules
        await asyncio.sleep(_RULES_CHECK_PAUSE_S)

    def _has_conntrack_begun(self) -> bool:
        plan = self._rules.plan
        return (plan.vxlan_port is not None or plan.restricts_routing) and not plan.tracking and conntrack.is_active()

    def _adapt_rules(self) -> None:
        """Change the rules if the underlay or a bridge's addresses have changed, or conntrack has begun."""
        underlay = self._scan_underlay()
        if underlay != self._rules.plan.underlay:
            self._rules.update_plan(underlay=underlay)
        docker = self._find_docker_bridge()
        if docker != self._rules.plan.docker:
            if docker is not None:
                # Containers cache this MAC address, which otherwise changes with the bridge's ports.
                pin_mac(docker.name)
            self._rules.update_plan(docker=docker)
        if (found := _read_other_addresses(self._rules.plan)) != self._rules.plan:
            self._rules.update_plan(foreign=found.foreign, shared=found.shared)
        if not self._rules.plan.tracking and conntrack.is_active():
            self._rules.update_plan(tracking=True)

    def _find_docker_bridge(self) -> DockerBridge | None:
        """Return Docker's bridge once it has an address. Docker may start after this router."""
        addresses = host_expose.list_bridge_addresses(self.docker_bridge) if self.docker_bridge else ()
        return DockerBridge(self.docker_bridge, str(addresses[0].ip), list_network_bridges()) if addresses else None

    def _scan_underlay(self) -> UnderlayBridges:
        underlay, previous = self._find_underlay(self._peers), self._rules.plan.underlay
        for bridge in underlay.bridges:
            if all(bridge.name != known.name for known in previous.bridges):
                self._log.info("The mesh's ports are open to bridge %s (%s)", bridge.name, bridge.reason)
        for peer in underlay.peers:
            if peer not in previous.peers:
                self._log.info("The mesh's ports are open to peer %s on bridge %s", peer.address, peer.bridge)
        return underlay

    def _restore_addresses(self) -> None:
        exposed, dns, _ = self.records
        present = host_expose.list_bridge_addresses(self.bridge)
        self.carried_over = {address: address not in present for address in exposed}
        aliases = tuple(map(ip_network, (self._store.flag(_ALIASES_KEY) or "").split()))
        plan = self._rules.plan._replace(exposed=exposed, dns_only=dns, aliases=aliases, tracking=conntrack.is_active())
        plan = host_addresses.derive_ipv6(plan, None, host_expose.list_bridge_addresses6(self.bridge))
        # The first rules already have all exceptions, so that a restart interrupts nothing.
        plan = plan._replace(isolated=frozenset(isolated_subnets.list_subnets()))
        if plan.nodes is None:
            plan = plan._replace(nodes=self._load_nodes())
        self._rules = Firewall(_read_other_addresses(plan._replace(underlay=self._scan_underlay())))
        try:
            self._rules.apply()
            self._adapt_rules()
        finally:
            for address in self.records.list_restored():
                host_expose.add_address(self.bridge, address)
        host_expose.mark_addresses(self.bridge, exposed.keys() - self.records.inherited.keys())

    def _load_nodes(self) -> frozenset[IPv4Address | IPv6Address] | None:
        """Return None if the previous router has routed for every machine. That goes on until the Nodes are listed."""
        stored = self._store.flag(_NODES_KEY)
        if stored is None and self.carried_over and not has_inbound_filter():
            return None
        return frozenset(map(ip_address, (stored or "").split()))

    # --- changes ---

    async def expose(self, cidr: str, *, masquerade: bool) -> None:
        """Give this host an address in the overlay."""
        address = _parse_cidr(cidr)
        if address not in self.exposed and (reason := describe_unusable(address)):
            raise ExposeError(f"unable to expose: {reason}", 400)
        await self._apply_change("expose", lambda: self._set_records(self.records.expose(address, masquerade), address))
        self.carried_over.pop(address, None)

    async def hide(self, cidr: str) -> str:
        """Remove an exposed address. Returns why it stays on the bridge, or an empty text."""
        address = _parse_cidr(cidr)
        if address == self.dns_address and not self.serves_dns_at(address.ip):
            await self.set_dns_address(None)
        if address == self.dns_address and address not in self.exposed:
            raise ExposeError(f"{address} is not exposed: names are served there", 404)
        await self._apply_change("hide", lambda: self._set_records(self.records.hide(address), address))
        self.carried_over.pop(address, None)
        return f"{address} stays on the bridge: names are served there" if address == self.dns_address else ""

    async def set_dns_address(self, address: IPv4Interface | None) -> None:
        """Replace the DNS server's address; None removes it."""
        action = "remove the DNS address" if address is None else "set the DNS address"
        await self._apply_change(action, lambda: self._set_records(self.records._replace(dns=address)))

    async def set_dns_servers(self, addresses: tuple[str, ...]) -> None:
        """Lead the queries for port 53 of these addresses to the DNS server's own port."""
        if addresses != self._rules.plan.dns_servers:
            await self._apply_change("redirect DNS queries", lambda: self._rules.update_plan(dns_servers=addresses))

    def expect_mesh_routes(self, routes: MeshRoutes) -> None:
        """Put the routes into the first rules. Call it before `load`."""
        self._rules = Firewall(self._rules.plan._replace(mesh_routes=routes))

    async def set_mesh_routes(self, routes: MeshRoutes) -> None:
        if routes != self._rules.plan.mesh_routes:
            await self._apply_change("forward for the mesh", lambda: self._rules.update_plan(mesh_routes=routes))

    async def set_mss_clamping(self, enabled: bool) -> None:
        """Choose whether TCP connections that leave the overlay get the MSS of the default MTU."""
        await self.restored.wait()
        if enabled != self._rules.plan.clamps_mss:
            await self._apply_change("change the MSS", lambda: self._rules.update_plan(clamps_mss=enabled))

    async def set_local_networks(self, networks: Sequence[IPv4Network]) -> None:
        """Set this host's ranges of the ring, for `--no-masq-local`."""
        await self._apply_change(
            "write the packet rules", lambda: self._apply_records(self._rules.plan._replace(local=tuple(networks)))
        )

    async def set_aliases(self, aliases: Sequence[IPv4Network | IPv6Network]) -> None:
        """Set the address ranges of joined clusters, and invalidate the flow cache even if they are the same."""

        def replace_aliases() -> None:
            if not aliases:
                self._store.remove_flag(_ALIASES_KEY)
            elif tuple(aliases) != self.aliases:
                self._store.set_flag(_ALIASES_KEY, " ".join(map(str, aliases)))
            self._rules.update_plan(aliases=tuple(aliases))
            if aliases:
                self._rules.rewrite_chain(FROM_CLUSTERS)

        await self._apply_change("write the packet rules", replace_aliases)

    async def set_nodes(self, addresses: frozenset[IPv4Address | IPv6Address]) -> None:
        """Route these machines of the cluster into the overlay, also after a start without the API server."""

        def replace_nodes() -> None:
            if addresses != self._rules.plan.nodes:
                self._rules.update_plan(nodes=addresses)
            if (text := " ".join(sorted(map(str, addresses)))) != self._store.flag(_NODES_KEY):
                self._store.set_flag(_NODES_KEY, text)

        await self.restored.wait()
        await self._apply_change("route for the cluster's nodes", replace_nodes)

    def set_isolated_subnets(self, subnets: frozenset[IPv4Network | IPv6Network]) -> None:
        """Leave these subnets' packets to their own filter. Call it in a thread, under `lock`. Raises HostError."""
        if subnets != self._rules.plan.isolated:
            self._rules.update_plan(isolated=subnets)

    async def sync_ipv6(self) -> None:
        """Derive the IPv6 addresses again if the prefix has become known or has changed."""
        if self._get_known_families() not in (None, self._applied_families):
            await self._apply_change("expose under IPv6", lambda: self._apply_records(self._rules.plan))

    def _get_known_families(self) -> Families | None:
        families = self.families()
        return None if families.prefix is None and 6 in families.order else families

    async def _apply_change(self, action: str, change: Callable[[], None]) -> None:
        async with self.lock:
            try:
                await asyncio.to_thread(change)
            except (HostError, StoreError) as error:
                raise ExposeError(f"unable to {action}: {error}") from error

    def _set_records(self, records: HostRecords, named: IPv4Interface | None = None) -> None:
        """Store and apply records. If the caller gets an error, the next start must not apply them either."""
        # The DNS server repeats its address at each start, also on a full disk.
        if records != self.records:
            self._store.set_host_records(records)
        try:
            self._apply_records(self._rules.plan._replace(exposed=records.exposed, dns_only=records.dns), named)
        except HostError:
            self._store.set_host_records(self.records)
            raise
        self.records = records

    def _apply_records(self, plan: FirewallPlan, named: IPv4Interface | None = None) -> None:
        """Make the bridge and the rules follow the records of a plan. Every change of an address ends here."""
        families = self._get_known_families()
        present = host_expose.list_bridge_addresses6(self.bridge)
        plan = host_addresses.derive_ipv6(plan, families, present, keeps_dns6=self.keeps_dns6)
        if plan.exposed6 and plan != self._rules.plan and (interfaces := enable_ipv6_forwarding()):
            self._log.info("IPv6 is forwarded; %s still listens to router advertisements", ", ".join(interfaces))
        host_expose.apply_addresses(self._rules, plan, named)
        self._applied_families = families


def _read_other_addresses(plan: FirewallPlan) -> FirewallPlan:
    """Return the plan with its `foreign` and `shared` addresses, if a rule depends on them."""
    if plan.route_from is None and plan.route_to is None:
        return plan
    present: list[IPv4Interface | IPv6Interface] = [*host_expose.list_bridge_addresses(plan.bridge)]
    present += host_expose.list_bridge_addresses6(plan.bridge)
    own = host_addresses.list_addresses(plan)
    plan = plan._replace(foreign=tuple(address for address in present if address not in own))
    with Rtnetlink() as host:
        bridge = host.get_link(plan.bridge)
        others = [one.cidr.ip for one in host.dump_addresses(0, None) if bridge is None or one.ifindex != bridge.index]
    unallocated = (ip for ip in others if ip.version == 4 and not (plan.allocated and ip in plan.allocated))
    return plan._replace(shared=frozenset(map(str, unallocated)).intersection(plan.list_own_ips()))


def _parse_cidr(cidr: str) -> IPv4Interface:
    if "/" in cidr:
        with contextlib.suppress(ValueError):
            return IPv4Interface(cidr)
    raise ExposeError(f"unable to parse ip addr: invalid CIDR address: {cidr}", 400)


def read_cidr(request: Request) -> str:
    return f"{request.path_variables['ip']}/{request.path_variables['prefixlen']}"
