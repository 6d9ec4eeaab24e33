"""Gives containers outside the exposed subnets their gateway and DNS, from their ADD until the last one has gone.

Exposing their subnet would open it to the host's other containers; see
`weave_py.router.bridge.firewall.isolated_subnets`. The subnets are stored, since a route is missing while another one
leads there, and goes when the bridge is set down. Only the allocation range is ours to route: the default route may
lead to a peer at any other address. A route to more than that range, such as a VPN's, counts as a default route.
"""

import asyncio
import contextlib
import logging
from collections.abc import Iterable, Sequence
from ipaddress import IPv4Interface, IPv4Network

from linux.errors import HostError, as_host_error
from linux.netlink.links import get_link
from linux.netlink.rtnetlink import Link
from linux.netlink.session import Session
from linux.nft.events import watch_tables
from linux.nft.wire import NftError
from weave_py.router.bridge.exposure import Exposure
from weave_py.router.bridge.firewall.isolated_subnets import (
    Network,
    apply_subnets,
    has_rules,
    list_other_routes,
    list_subnets,
)
from weave_py.router.bridge.firewall.rules import TABLE
from weave_py.router.bridge.ports.discovery import list_endpoints
from weave_py.router.bridge.ports.pod_port import PodPort
from weave_py.router.cni.errors import CniError
from weave_py.router.cni.problems import SUBNET_WITHOUT_GATEWAY
from weave_py.shared.ipam.ranges import Subnet
from weave_py.shared.runtime.problems import Problem
from weave_py.shared.runtime.reconciler import Poll, Reconciler
from weave_py.shared.runtime.timing import TIMING
from weave_py.shared.store.store import Store, StoreError

_SUBNETS_KEY = "cni subnets"
_STEP_PAUSE_S = 0.5  # rate limit, since our own change of the rules causes another step


class SubnetGateway:
    def __init__(
        self,
        exposure: Exposure,
        store: Store,
        no_masq_to: Sequence[Network],
        universe: Subnet | None,
        log: logging.Logger,
    ) -> None:
        self._exposure = exposure
        self._store = store
        self._no_masq_to = no_masq_to
        self._range = None if universe is None else IPv4Network(str(universe))
        self._changes: Session | None = None
        self._subnets: set[IPv4Network] = set()
        self._exposed, self._mesh_routes = exposure.exposed, exposure.plan.mesh_routes
        self._mac = ""
        self._conflicts = Problem(SUBNET_WITHOUT_GATEWAY, log)
        poll = Poll(lambda: bool(self._subnets), self._has_bridge_changed)
        self._reconciler = Reconciler("cni-subnets", self._run_step, log, interval=self._choose_interval, poll=poll)

    async def run(self, *, is_node: bool = False) -> None:
        """Adopt the previous router's subnets, and keep their routes and rules in place."""
        await self._exposure.restored.wait()
        async with self._exposure.lock:
            self._subnets |= await asyncio.to_thread(self._read_previous_subnets)
        with contextlib.ExitStack() as stack:
            # A ruleset may be flushed, or loaded with the rules of previous subnets. A node gets no new subnets, and
            # each change of a policy would wake us. A kernel without nftables is reported when rules are written.
            if self._subnets or not is_node:
                with contextlib.suppress(OSError):
                    self._changes = stack.enter_context(watch_tables(TABLE))
            await self._reconciler.run([] if self._changes is None else [self._changes.fileno()])

    async def serve_subnet(self, subnet: IPv4Network) -> None:
        """Call this once a container's port exists. Raises CniError."""
        if not self._is_exposed(subnet):
            try:
                await self._reconcile(subnet)
            except (HostError, OSError) as error:
                raise CniError(str(error)) from error
            finally:
                self._reconciler.wake()

    def _has_bridge_changed(self) -> bool:
        with contextlib.suppress(HostError, OSError):
            if (bridge := get_link(self._exposure.bridge)) is not None and bridge.mac != self._mac:
                return True
        return (self._exposure.exposed, self._exposure.plan.mesh_routes) != (self._exposed, self._mesh_routes)

    def _is_exposed(self, subnet: IPv4Network) -> bool:
        return any(subnet.subnet_of(address.network) for address in self._exposure.exposed)

    def _may_route(self, subnet: Network) -> bool:
        """Whether this host may route a subnet. An IPv6 subnet is derived, and so lies within our prefix."""
        return not isinstance(subnet, IPv4Network) or (self._range is not None and subnet.subnet_of(self._range))

    def _choose_interval(self) -> float:
        return TIMING.rules_check if self._subnets or self._reconciler.problem.is_set else 0.0

    def _read_previous_subnets(self) -> set[IPv4Network]:
        """Read the previous router's subnets. The routes stand in for a state that is lost or damaged."""
        subnets = {subnet for subnet in list_subnets() if isinstance(subnet, IPv4Network)}
        with contextlib.suppress(ValueError, StoreError):
            subnets.update(map(IPv4Network, (self._store.flag(_SUBNETS_KEY) or "").split()))
        return subnets

    async def _run_step(self) -> None:
        if self._changes is not None:
            self._changes.drain()
        await self._reconcile()
        # The subnets are not stored during ADD, which must not wait for the disk.
        text = " ".join(map(str, sorted(self._subnets)))
        if text != (await asyncio.to_thread(self._store.flag, _SUBNETS_KEY) or ""):
            await asyncio.to_thread(self._store.set_flag, _SUBNETS_KEY, text)
        await asyncio.sleep(_STEP_PAUSE_S)

    async def _reconcile(self, *added: IPv4Network) -> None:
        async with self._exposure.lock:
            self._subnets.update(added)
            self._exposed, self._mesh_routes = self._exposure.exposed, self._exposure.plan.mesh_routes
            with as_host_error("unable to route the containers' subnets", NftError):
                conflicts = await asyncio.to_thread(self._apply_subnets)
            if conflicts:
                self._conflicts.set(subnets=", ".join(map(str, conflicts)))
            else:
                self._conflicts.clear()

    def _apply_subnets(self) -> list[Network]:
        """Return the subnets that are left without a gateway."""
        if not self._subnets and not has_rules():
            return []
        if (bridge := get_link(self._exposure.bridge)) is None:
            raise HostError(f"bridge {self._exposure.bridge} does not exist")
        self._mac, routed = bridge.mac, list_subnets()
        pods = (port for port in list_endpoints() if isinstance(port, PodPort))
        used = {IPv4Interface(pod.cidr).network for pod in pods} & (self._subnets | routed)
        # After `weave hide`, the host is nobody's gateway.
        served, conflicts = self._select_subnets(self._list_unexposed(used if self._exposed else ()), bridge, routed)
        # The firewall's exceptions must not outlast a subnet's own filter.
        if not routed <= served.keys():
            self._exposure.set_isolated_subnets(frozenset(routed & served.keys()))
        plan = self._exposure.plan._replace(isolated=frozenset(served))
        apply_subnets(bridge, served, routed, self._no_masq_to, list(plan.match_gateway_destinations()))
        self._exposure.set_isolated_subnets(frozenset(served))
        self._subnets = used
        return conflicts

    def _list_unexposed(self, subnets: Iterable[IPv4Network]) -> list[Network]:
        """Return those that are not exposed, and their IPv6 counterparts."""
        hidden = [IPv4Interface(net) for net in sorted(subnets) if not self._is_exposed(net)]
        derived = filter(None, map(self._exposure.families().derive_ipv6, hidden))
        return [*(cidr.network for cidr in hidden), *(cidr.network for cidr in derived)]

    def _select_subnets(
        self, wanted: Sequence[Network], bridge: Link, routed: set[Network]
    ) -> tuple[dict[Network, list[Network]], list[Network]]:
        """Return the subnets to serve, each with its parts that have another route, and those without a gateway."""
        dns = self._exposure.dns_address
        of_dns = self._list_unexposed([dns.network] if dns else ())
        on_bridge, elsewhere = set[Network](), set[Network]()
        for entry in list_other_routes(bridge, routed) if wanted else ():
            if entry.index == bridge.index and entry.route.gateway is None:
                on_bridge.add(entry.route.destination)
            elif self._range is None or entry.route.destination.num_addresses <= self._range.num_addresses:
                elsewhere.add(entry.route.destination)
        # The DNS address makes the host nobody's gateway, unlike an address that the operator has added.
        on_bridge.difference_update(of_dns)
        served, conflicts = {}, []
        for subnet in wanted:
            overlapping = [net for net in on_bridge | elsewhere if net.overlaps(subnet)]
            covering = [net for net in overlapping if net.prefixlen <= subnet.prefixlen]
            if not covering and self._may_route(subnet):
                served[subnet] = overlapping
            elif not covering or max(covering, key=lambda net: net.prefixlen) not in on_bridge:
                conflicts.append(subnet)
        return served, conflicts
