"""Gives containers outside the exposed subnets their gateway and DNS, from their ADD until the last one has gone.

Exposing their subnet would open it to the host's other containers; see `weave_py.bridge.firewall.isolated_subnets`.
The subnets are stored, since a route is missing while another one leads there, and goes when the bridge is set down.
Only the allocation range is ours to route: the default route may lead to a peer at any other address.
"""

import asyncio
import contextlib
import logging
from collections.abc import Sequence
from ipaddress import IPv4Interface, IPv4Network

from linux.errors import HostError, as_host_error
from linux.netlink.links import get_link
from linux.netlink.session import Session
from linux.nft.events import watch_tables
from linux.nft.wire import NftError
from weave_py.bridge.exposure import Exposure
from weave_py.bridge.firewall.isolated_subnets import Network, apply_subnets, has_rules, list_subnets
from weave_py.bridge.firewall.rules import TABLE
from weave_py.bridge.ports.discovery import list_endpoints
from weave_py.bridge.ports.pod_port import PodPort
from weave_py.cni.errors import CniError
from weave_py.cni.problems import SUBNET_WITHOUT_GATEWAY
from weave_py.ipam.ranges import Subnet
from weave_py.runtime.problems import Problem
from weave_py.runtime.reconciler import Poll, Reconciler
from weave_py.runtime.timing import TIMING
from weave_py.store.store import Store, StoreError

_SUBNETS_KEY = "cni subnets"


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
        self._is_needed = asyncio.Event()
        self._changes: Session | None = None
        self._subnets: set[IPv4Network] = set()
        self._exposed = exposure.exposed
        self._conflicts = Problem(SUBNET_WITHOUT_GATEWAY, log)
        poll = Poll(lambda: bool(self._subnets), lambda: exposure.exposed != self._exposed)
        self._reconciler = Reconciler("cni-subnets", self._run_step, log, interval=self._choose_interval, poll=poll)

    async def run(self) -> None:
        """Adopt the previous router's subnets, and keep their routes and rules in place."""
        await self._exposure.restored.wait()
        async with self._exposure.lock:
            self._subnets |= await asyncio.to_thread(self._read_previous_subnets)
        if not self._subnets and not has_rules(TABLE):
            await self._is_needed.wait()
        # The routes outlast a flush of the ruleset, and connect the subnets until the rules are back.
        with watch_tables(TABLE) as self._changes:
            await self._reconciler.run([self._changes.fileno()])

    async def serve_subnet(self, subnet: IPv4Network) -> None:
        """Call this once a container's port exists. Raises CniError."""
        if not self._is_exposed(subnet):
            try:
                await self._reconcile(subnet)
            except (HostError, OSError) as error:
                raise CniError(str(error)) from error
            finally:
                self._is_needed.set()
                self._reconciler.wake()

    def _is_exposed(self, subnet: IPv4Network) -> bool:
        return any(subnet.subnet_of(address.network) for address in self._exposure.exposed)

    def _may_route(self, subnet: Network) -> bool:
        """An IPv6 subnet is derived, and so lies within our prefix."""
        return not isinstance(subnet, IPv4Network) or (self._range is not None and subnet.subnet_of(self._range))

    def _choose_interval(self) -> float:
        return TIMING.rules_check if self._subnets else 0.0

    def _read_previous_subnets(self) -> set[IPv4Network]:
        """The routes stand in for a state that is lost or damaged."""
        subnets = {subnet for subnet in list_subnets() if isinstance(subnet, IPv4Network)}
        with contextlib.suppress(ValueError, StoreError):
            subnets.update(map(IPv4Network, (self._store.flag(_SUBNETS_KEY) or "").split()))
        return subnets

    async def _run_step(self) -> None:
        if self._changes is not None:
            self._changes.drain()
        await self._reconcile()
        # Not during ADD, which must not wait for the disk.
        text = " ".join(map(str, sorted(self._subnets)))
        if text != await asyncio.to_thread(self._store.flag, _SUBNETS_KEY):
            await asyncio.to_thread(self._store.set_flag, _SUBNETS_KEY, text)

    async def _reconcile(self, *added: IPv4Network) -> None:
        async with self._exposure.lock:
            self._subnets.update(added, (subnet for subnet in list_subnets() if isinstance(subnet, IPv4Network)))
            self._exposed = self._exposure.exposed
            if self._subnets or has_rules(TABLE):
                with as_host_error("unable to route the containers' subnets", NftError):
                    conflicts = await asyncio.to_thread(self._apply_subnets)
                if conflicts:
                    self._conflicts.set(subnets=", ".join(map(str, conflicts)))
                else:
                    self._conflicts.clear()

    def _apply_subnets(self) -> list[Network]:
        """Return the subnets that are left to another route."""
        if (bridge := get_link(self._exposure.bridge)) is None:
            raise HostError(f"bridge {self._exposure.bridge} does not exist")
        pods = (port for port in list_endpoints() if isinstance(port, PodPort))
        used = self._subnets & {IPv4Interface(pod.cidr).network for pod in pods}
        # After `weave hide`, the host is nobody's gateway.
        hidden = [IPv4Interface(net) for net in sorted(used) if self._exposed and not self._is_exposed(net)]
        derived = filter(None, map(self._exposure.families().derive_ipv6, hidden))
        wanted: list[Network] = [*(cidr.network for cidr in hidden), *(cidr.network for cidr in derived)]
        routable = [net for net in wanted if self._may_route(net)]
        served = apply_subnets(TABLE, bridge, routable, self._no_masq_to)
        self._exposure.set_isolated_subnets(frozenset(served))
        self._subnets = used
        return [subnet for subnet in wanted if subnet not in served]
