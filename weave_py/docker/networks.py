"""Follows the engine's networks: keeps the network `weave` in existence, and the reserved addresses of all networks.

The list of networks is read after each connection and each change. So the router also learns of networks that were
created by an earlier release, or removed while no router ran.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from ipaddress import IPv6Network, ip_address, ip_network
from typing import TYPE_CHECKING, Any

from weave_py.docker.engine import Engine, EngineError
from weave_py.docker.errors import PluginError
from weave_py.docker.interfaces import Networks
from weave_py.docker.options import MULTICAST, NetworkOptions, parse_options, shown
from weave_py.docker.plugin import DRIVERS, MESH_DRIVER
from weave_py.docker.reservations import AUXILIARY, GATEWAY, Reservation, Reservations
from weave_py.ipam.interfaces import IpamError

if TYPE_CHECKING:
    from weave_py.docker.report_types import DockerNetworksReport

NETWORK = "weave"
# An operator who removes the network has this long to create it with other options.
_RECREATE_S = 5.0
# After the engine refused the network, and while another host holds a reserved address.
_RETRY_S = 30.0
_PREFIX_POLL_S = 0.5

_Network = Mapping[str, Any]


class NetworkKeeper:
    """`subnet` is the default subnet. `prefix` returns the IPv6 prefix; `prefix_pending`: it may become known later."""

    def __init__(
        self,
        subnet: str,
        reservations: Reservations,
        stored: Networks,
        log: logging.Logger,
        *,
        prefix: Callable[[], IPv6Network | None] = lambda: None,
        prefix_pending: bool = False,
    ) -> None:
        self._subnet = subnet
        self._reservations = reservations
        self._stored = stored
        self._log = log
        self._prefix = prefix
        self._prefix_pending = prefix_pending
        self._changed = asyncio.Event()
        self._networks: Sequence[_Network] = ()
        self._inspected: set[str] = set()
        # This process created the network before the IPv6 prefix was known.
        self._provisional = False
        self._refusal = ""

    def notify(self) -> None:
        """A network may have been created or removed."""
        self._changed.set()

    def report(self) -> "DockerNetworksReport":
        """What `weave doctor` needs: why the network is missing, whether it lacks IPv6, misconfigured networks."""
        own = self._find_default()
        lacks_ipv6 = own is not None and own.get("Driver") in DRIVERS and not own.get("EnableIPv6")
        return {
            "NetworkRefusal": self._refusal,
            "NetworkLacksIPv6": lacks_ipv6 and self._prefix() is not None,
            "NetworksOfOtherDrivers": [
                shown(str(network.get("Name")))
                for network in self._networks
                if _uses_mesh_addresses(network) and network.get("Driver") not in DRIVERS
            ],
        }

    async def run(self, engine: Engine) -> None:
        """Runs until cancelled. Raises EngineError."""
        self._networks = ()
        while True:
            self._changed.clear()
            existed = self._find_default() is not None
            self._networks = await engine.networks()
            if existed and self._find_default() is None:
                self._provisional = False
                await asyncio.sleep(_RECREATE_S)
                continue
            await self._ensure_default(engine)
            await self._log_ignored_options()
            settled = await self._reserve_addresses() and not self._refusal
            await self._await_change(None if settled else _RETRY_S)

    async def _await_change(self, limit: float | None) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limit):
                while self._provisional and not self._changed.is_set():
                    if self._prefix() is not None:
                        return
                    await asyncio.sleep(_PREFIX_POLL_S)
                await self._changed.wait()

    def _find_default(self) -> _Network | None:
        return next((network for network in self._networks if network.get("Name") == NETWORK), None)

    async def _ensure_default(self, engine: Engine) -> None:
        """Create the network, or replace a provisional one that no container uses yet."""
        own, prefix = self._find_default(), self._prefix()
        try:
            if own is not None and self._provisional and prefix is not None:
                self._provisional = False
                # A container may join at any moment, and `weave doctor` reports a network that stays.
                with contextlib.suppress(EngineError):
                    if not await engine.members(NETWORK):
                        await engine.remove_network(str(own.get("Id")))
                        own = None
            if own is None:
                await self._create_default(engine, prefix)
        except EngineError as error:
            if str(error) != self._refusal:
                self._log.warning("unable to create Docker's network %s: %s", NETWORK, error)
            self._refusal = str(error)
        else:
            self._refusal = ""

    async def _create_default(self, engine: Engine, prefix: IPv6Network | None) -> None:
        """With a subnet, as Weave Net does, since `--ip` is refused without one."""
        subnets = [{"Subnet": str(subnet)} for subnet in (self._subnet, prefix) if subnet is not None]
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
        self._log.info("Made Docker's network %s: %s", NETWORK, self._subnet)

    async def _log_ignored_options(self) -> None:
        """A network of an earlier release keeps its behaviour, so options that it ignored then have no effect."""
        networks = {str(network.get("Id")): network for network in self._networks if network.get("Driver") in DRIVERS}
        for ident in networks.keys() - self._inspected:
            try:
                stored = await self._stored.options(ident)
            except PluginError:
                # The network was removed meanwhile.
                continue
            for name, value in ({} if stored.strict else networks[ident].get("Options") or {}).items():
                found, problems = parse_options({name: value})
                if problems or (found.mtu, found.interface_prefix) != (0, NetworkOptions().interface_prefix):
                    self._log.warning(
                        "Docker's network %s was created by an earlier release and ignores its option %s",
                        *(shown(str(networks[ident].get("Name"))), shown(name)),
                    )
        self._inspected = set(networks)

    async def _reserve_addresses(self) -> bool:
        wanted = {each for network in self._networks for each in _find_reservations(network)}
        try:
            return await self._reservations.synchronize(wanted)
        except IpamError as error:
            self._log.warning("unable to free the addresses of a removed Docker network: %s", error)
            return False


def _uses_mesh_addresses(network: _Network) -> bool:
    return (network.get("IPAM") or {}).get("Driver") in DRIVERS and not network.get("ConfigOnly")


def _find_reservations(network: _Network) -> Iterator[Reservation]:
    for pool in (network["IPAM"].get("Config") or ()) if _uses_mesh_addresses(network) else ():
        auxiliary = (pool.get("AuxiliaryAddresses") or {}).values()
        for kind, text in ((GATEWAY, pool.get("Gateway")), *((AUXILIARY, text) for text in auxiliary)):
            try:
                subnet, address = ip_network(str(pool.get("Subnet")), strict=False), ip_address(str(text))
            except ValueError:
                continue
            # The subnet's own address replaces a missing gateway.
            if subnet.prefixlen and address != subnet.network_address:
                yield Reservation(kind, address, subnet.prefixlen)
