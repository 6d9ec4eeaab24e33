"""Reconciles the engine's networks: ensures that the network `weave` exists, and holds all reserved addresses.

The networks are listed after each connection and each change. The router therefore also learns of networks that a
previous router created, or that were removed while no router was running.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_interface, ip_network
from itertools import permutations
from typing import TYPE_CHECKING, Any

from mesh.base.notices import Notices
from weave_py.hosts.docker.engine import Engine, EngineError, ObjectNotFoundError
from weave_py.hosts.docker.errors import PluginError
from weave_py.hosts.docker.ignored_options import IgnoredOptions
from weave_py.hosts.docker.interfaces import EngineState, NetworkStore
from weave_py.hosts.docker.options import MULTICAST, escape_text
from weave_py.hosts.docker.plugin import DRIVERS, MESH_DRIVER
from weave_py.hosts.docker.problems import DOCKER_NETWORK_REFUSED
from weave_py.hosts.docker.reservations import AUXILIARY, GATEWAY, Reservation, Reservations
from weave_py.hosts.docker.static_addresses import StaticAddresses
from weave_py.hosts.docker.timing import TIMING
from weave_py.shared.ipam.inet6 import Families
from weave_py.shared.ipam.interfaces import Address, IpamError
from weave_py.shared.ipam.service import Ipam
from weave_py.shared.runtime.problems import Problem
from weave_py.shared.runtime.reconciler import Poll, Reconciler

if TYPE_CHECKING:
    from weave_py.hosts.docker.report_types import DockerNetworksReport

NETWORK = "weave"
_OVERLAP = (
    "Docker's subnet {} lies within {}, so no container can join both networks: "
    "choose subnets that do not overlap, and set that of the network weave with --ipalloc-default-subnet"
)

_Network = Mapping[str, Any]


class NetworkReconciler:
    """Creates the engine's network `weave`, and checks its other networks.

    `subnet` is the default subnet. `prefix` returns the IPv6 prefix, which may appear later if `prefix_pending`.
    `report_foreign` gets the mesh's addresses in networks of other drivers, which may outlive the engine.
    `ipalloc_range` is the range from which the routers allocate. `static` receives the subnets that lie within others.
    """

    _engine: Engine

    def __init__(
        self,
        subnet: str,
        reservations: Reservations,
        stored: NetworkStore,
        log: logging.Logger,
        *,
        prefix: Callable[[], IPv6Network | None] = lambda: None,
        prefix_pending: bool = False,
        report_foreign: Callable[[set[Address]], None] = lambda addresses: None,
        ipalloc_range: str = "0.0.0.0/0",
        static: StaticAddresses | None = None,
    ) -> None:
        self._static = static
        self._overlaps = Notices(log, logging.WARNING)
        self._range = IPv4Network(ipalloc_range)
        self._subnet = subnet
        self._reservations = reservations
        self._log = log
        self._prefix = prefix
        self._prefix_pending = prefix_pending
        self._report_foreign = report_foreign
        self._foreign_addresses: dict[str, list[Address]] = {}
        poll = Poll(lambda: self._provisional, lambda: prefix() is not None, TIMING.prefix_poll)
        self._reconciler = Reconciler(
            "docker-networks", self._reconcile, log, interval=self._choose_interval, poll=poll
        )
        self._has_converged = self._has_checked_range = False
        self._networks: Sequence[_Network] = ()
        self._ignored_options = IgnoredOptions(stored, log)
        # Whether this process created the network before the IPv6 prefix was known.
        self._provisional = False
        self._refusal = Problem(DOCKER_NETWORK_REFUSED, log, threshold=3)

    def request_reconcile(self) -> None:
        """Trigger a reconciliation, because a network may have been created or removed."""
        self._reconciler.wake()

    def report(self) -> DockerNetworksReport:
        """Report for `weave doctor`: why the network is missing or unusable, and misconfigured networks."""
        default = self._find_default()
        lacks_ipv6 = default is not None and default.get("Driver") in DRIVERS and not default.get("EnableIPv6")
        return {
            "NetworkRefusal": self._refusal.error,
            "NetworkLacksIPv6": lacks_ipv6 and self._prefix() is not None,
            "NetworkOutsideRange": default is not None and self._is_outside_range(default),
            "NetworksOfOtherDrivers": [escape_text(str(network.get("Name"))) for network in self._list_foreign()],
        }

    async def run(self, engine: Engine) -> None:
        """Reconcile after each change, until cancelled. Raises EngineError."""
        self._engine, self._networks = engine, ()
        await self._reconciler.run()

    async def _reconcile(self) -> None:
        engine, existed, self._has_converged = self._engine, self._find_default() is not None, False
        self._networks = await engine.list_networks()
        if existed and self._find_default() is None:
            self._provisional = False
            await asyncio.sleep(TIMING.recreate_delay)
            self._reconciler.wake()
            return
        await self._ensure_default(engine)
        await self._record_inner_subnets()
        await self._ignored_options.log_new(self._networks)
        self._has_converged = await self._reserve_addresses() and not self._refusal.is_set
        await self._read_foreign_endpoints(engine)

    def _choose_interval(self) -> float:
        if self._list_foreign():
            return TIMING.foreign_poll
        return 0 if self._has_converged else TIMING.network_retry

    def _list_foreign(self) -> list[_Network]:
        return [net for net in self._networks if _uses_mesh_addresses(net) and net.get("Driver") not in DRIVERS]

    async def _read_foreign_endpoints(self, engine: Engine) -> None:
        self._foreign_addresses = await _fetch_addresses(engine, self._list_foreign())
        self._report_foreign(set().union(*self._foreign_addresses.values()))

    async def fetch_state(self, engine: Engine | None) -> EngineState:
        """Ask the engine which addresses it uses. Raises PluginError.

        A starting engine restarts containers before its API answers. Its last report of other drivers' endpoints then
        applies; ours are on the bridge. No container is inspected, since the engine has locked the one that it starts.
        """
        if engine is None:
            return EngineState(set().union(*self._foreign_addresses.values()))
        try:
            return EngineState(await _fetch_mesh_addresses(engine), await engine.list_stopped_containers())
        except EngineError as error:
            raise PluginError(f"unable to tell whether the address is in use: {error}; try again") from error

    def _find_default(self) -> _Network | None:
        return next((network for network in self._networks if network.get("Name") == NETWORK), None)

    def _is_outside_range(self, network: _Network) -> bool:
        subnets = list(_list_ipv4_subnets(network))
        return bool(subnets) and not any(map(self._range.overlaps, subnets))

    async def _record_inner_subnets(self) -> None:
        subnets = {IPv4Network(self._subnet), *(net for each in self._networks for net in _list_ipv4_subnets(each))}
        nested = {net: outer for net, outer in permutations(subnets, 2) if outer.prefixlen and net.subnet_of(outer)}
        self._overlaps.replace(*(_OVERLAP.format(*pair) for pair in sorted(nested.items())))
        if self._static is not None:
            await self._static.set_subnets(nested)

    async def _ensure_default(self, engine: Engine) -> None:
        """Create the network. Replace an unused one that is provisional, or has the subnet of a previous range."""
        default, prefix = self._find_default(), self._prefix()
        # The range changes only at a start. A network that appears later is the operator's choice.
        is_first_pass, self._has_checked_range = not self._has_checked_range, True
        with self._refusal.catch_errors(EngineError):
            is_outdated = is_first_pass and default is not None and self._is_outside_range(default)
            if default is not None and (is_outdated or (self._provisional and prefix is not None)):
                self._provisional = False
                # The removal fails if a container has just joined; `weave doctor` then reports the network.
                with contextlib.suppress(EngineError):
                    if not await engine.list_network_containers(NETWORK):
                        await engine.remove_network(str(default.get("Id")))
                        default = None
            if default is None:
                await self._create_default(engine, prefix)

    async def _create_default(self, engine: Engine, prefix: IPv6Network | None) -> None:
        """Create the network with an explicit subnet, as Weave Net does, because `--ip` is refused without one."""
        subnets = [{"Subnet": self._subnet}]
        # The whole prefix would overlap every other network, and the engine would let no container join both.
        if derived := Families(prefix).derive_ipv6(ip_interface(self._subnet)):
            subnets.append({"Subnet": str(derived.network)})
        await engine.create_network(
            {
                "Name": NETWORK,
                "Driver": MESH_DRIVER,
                "EnableIPv6": prefix is not None,
                "IPAM": {"Driver": MESH_DRIVER, "Config": subnets},
                "Options": {MULTICAST: "true"},
                "CheckDuplicate": True,
            }
        )
        self._provisional = self._prefix_pending and prefix is None
        self._log.info("Created Docker's network %s: %s", NETWORK, self._subnet)

    async def _reserve_addresses(self) -> bool:
        reservations = {reservation for network in self._networks for reservation in _find_reservations(network)}
        try:
            return await self._reservations.synchronize(reservations)
        except IpamError as error:
            self._log.warning("unable to free the addresses of a removed Docker network: %s", error)
            return False


async def _fetch_addresses(engine: Engine, networks: Iterable[_Network]) -> dict[str, list[Address]]:
    """Fetch the IPv4 addresses of the networks' endpoints, by network ID. Raises EngineError."""
    addresses: dict[str, list[Address]] = {}
    for ident in (str(network.get("Id")) for network in networks):
        with contextlib.suppress(ObjectNotFoundError):
            endpoints = ((await engine.inspect_network(ident)).get("Containers") or {}).values()
            cidrs = (endpoint.get("IPv4Address") for endpoint in endpoints)
            addresses[ident] = [ip_interface(cidr).ip for cidr in cidrs if cidr]
    return addresses


async def _fetch_mesh_addresses(engine: Engine) -> set[Address]:
    by_network = await _fetch_addresses(engine, filter(_uses_mesh_addresses, await engine.list_networks()))
    return set().union(*by_network.values())


async def adopt_anonymous_leases(ipam: Ipam, engine: Engine) -> None:
    """Make the leases of Weave Net's plugin end with the endpoints that the engine lists. Raises EngineError."""
    for address in await _fetch_mesh_addresses(engine):
        if ipam.find_holder(address) == str(address) and not (lease := ipam.owned()[str(address)]).is_container:
            ipam.claim_addresses_in_use([(str(address), cidr, True) for cidr in lease.cidrs])


async def remove_default_network(engine: Engine) -> list[str]:
    """Remove the network `weave` if it is ours and unused; return the names of ours that remain. Raises EngineError."""
    await engine.connect()
    remaining = []
    for network in await engine.list_networks():
        if network.get("Driver") not in DRIVERS:
            continue
        # The engine would remove the network of a stopped container, which could then never start again.
        if network.get("Name") == NETWORK and not await engine.list_network_containers(NETWORK):
            await engine.remove_network(str(network.get("Id")))
        else:
            remaining.append(escape_text(str(network.get("Name"))))
    return sorted(remaining)


def _uses_mesh_addresses(network: _Network) -> bool:
    return (network.get("IPAM") or {}).get("Driver") in DRIVERS and not network.get("ConfigOnly")


def _list_ipv4_subnets(network: _Network) -> Iterator[IPv4Network]:
    for pool in (network["IPAM"].get("Config") or ()) if _uses_mesh_addresses(network) else ():
        with contextlib.suppress(ValueError):
            yield IPv4Network(str(pool.get("Subnet")), strict=False)


def _find_reservations(network: _Network) -> Iterator[Reservation]:
    for pool in (network["IPAM"].get("Config") or ()) if _uses_mesh_addresses(network) else ():
        auxiliary = (pool.get("AuxiliaryAddresses") or {}).values()
        for kind, text in ((GATEWAY, pool.get("Gateway")), *((AUXILIARY, text) for text in auxiliary)):
            try:
                subnet, address = ip_network(str(pool.get("Subnet")), strict=False), ip_address(str(text))
            except ValueError:
                continue
            # The subnet's network address stands in for a missing gateway.
            if subnet.prefixlen and address != subnet.network_address:
                yield Reservation(kind, address, subnet.prefixlen)
