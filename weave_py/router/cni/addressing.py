"""Obtains the IP address of a new interface from IPAM, and checks that its MAC address is unused.

A pod that moves requests its fixed addresses while the DEL of its predecessor may be under way, so an address that is
in use is tried again for a moment. Errors do not name the holder, which may be another tenant's pod.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Set

from mesh.base.names import peer_name_to_bytes
from weave_py.router.bridge.ports.owners import EXPOSED, INTERFACE
from weave_py.router.cni import dual_stack
from weave_py.router.cni.annotations import IP, MAC, SUBNET, Annotations
from weave_py.router.cni.config import NetworkConfig
from weave_py.router.cni.errors import TRY_AGAIN_LATER, CniError
from weave_py.router.cni.interfaces import AntiSpoofing
from weave_py.router.cni.options import InterfaceOptions
from weave_py.router.cni.placement import plan_placement
from weave_py.shared.ipam.inet6 import Families
from weave_py.shared.ipam.interfaces import Address, Cidr, IpamError, Unavailable
from weave_py.shared.ipam.ranges import Range, Subnet
from weave_py.shared.ipam.service import Ipam

_ALLOCATION_TIMEOUT_S = 90.0  # shorter than the shim's timeout for ADD, so that the runtime gets the reason
_ANNOTATION_TIMEOUT_S = 10.0  # for an annotated address or subnet; short, so that the pod soon has an Event
_IN_USE_RETRY_S = 0.1  # while a requested address is in use; the DEL of its previous owner may be under way
_IN_USE_ATTEMPTS = 20
_RELEASE_POLL_S = 1.0  # for the lease of a container that ended without DEL, which takes about half a minute
_RELEASE_POLLS = 50
_RING_IS_FULL = "is refused, because the address ring has too many entries: reuse a value that a pod has had before"


async def obtain_address(
    ipam: Ipam,
    ident: str,
    network: NetworkConfig,
    options: InterfaceOptions,
    families: Families,
    attached: Set[Address],
    is_expiring: Callable[[Address], Awaitable[bool]],
) -> Cidr:
    """Obtain the interface's address: the requested one, its existing one, or a new one. Raises CniError.

    `attached` are the holder's addresses that belong to `weave attach`. `is_expiring` returns whether a leased address
    has lost its interface, and will be released for that reason.
    """
    annotations = options.annotations
    try:
        subnet = ipam.parse_subnet(network.subnet) if network.subnet else ipam.default_subnet
        if requested := dual_stack.resolve_requested_address(network, families, subnet.prefix_len):
            for key in annotations.texts.keys() & {IP, SUBNET}:
                raise annotations.refuse(key, f"conflicts with the runtime's request for {requested}: remove one")
            cidr = ipam.parse_cidr(requested if "/" in requested else f"{requested}/{subnet.prefix_len}")
            if cidr.addr in attached:
                raise IpamError(f"{cidr.addr} is already on {INTERFACE} of the container: request another address")
            await _await_release(ipam, ident, cidr.addr, is_expiring)
            await ipam.claim(ident, cidr, timeout=_ALLOCATION_TIMEOUT_S)
            return cidr
        placement = plan_placement(annotations, options.reservations, subnet, families)
        if placement.address is not None:
            return await _claim_annotated(ipam, ident, Cidr(placement.address, subnet.prefix_len), annotations)
        if annotations.subnets:
            return Cidr((await _allocate_annotated(ipam, ident, placement.pool, annotations)).addr, subnet.prefix_len)
        avoid = (*placement.avoid, *_list_lower_ranges(ipam, subnet))
        return await ipam.allocate(
            ident, subnet, avoid=avoid, longest_free=True, ignored=attached, timeout=_ALLOCATION_TIMEOUT_S
        )
    except Unavailable as error:
        raise CniError(f"unable to allocate IP address: {error}", TRY_AGAIN_LATER) from error
    except IpamError as error:
        raise CniError(f"unable to allocate IP address: {error}") from error


async def _await_release(
    ipam: Ipam, ident: str, address: Address, is_expiring: Callable[[Address], Awaitable[bool]]
) -> None:
    """Wait for a lease that is about to expire.

    After a power loss, a podman unit replaces its container without DEL, and systemd gives up within seconds.
    """
    for _ in range(_RELEASE_POLLS):
        if ipam.find_holder(address) == ident or not await is_expiring(address):
            return
        await asyncio.sleep(_RELEASE_POLL_S)


def _list_lower_ranges(ipam: Ipam, subnet: Subnet) -> list[Range]:
    """The addresses below the range in which this host has its own address.

    What the host owns there was mostly requested for annotated subnets, which other pods would fill first otherwise.
    """
    own = (cidr.addr for cidr in ipam.lookup(EXPOSED, subnet) if ipam.ready and ipam.universe.contains(cidr.addr))
    return [Range(subnet.start, span.start) for span in map(ipam.find_range, own) if span.size > 1]


async def _claim_annotated(ipam: Ipam, ident: str, cidr: Cidr, annotations: Annotations) -> Cidr:
    if not ipam.universe.contains(cidr.addr):
        raise annotations.refuse(IP, f"is outside {ipam.universe}: choose from that network")
    if not ipam.may_split(Range(int(cidr.addr), int(cidr.addr) + 1)):
        raise annotations.refuse(IP, _RING_IS_FULL)
    for _ in range(_IN_USE_ATTEMPTS):
        try:
            await ipam.claim(ident, cidr, timeout=_ANNOTATION_TIMEOUT_S)
            return cidr
        except Unavailable as error:
            reason = f"is not available: {error}; if the node that had it is gone for good, delete its Node object"
            raise annotations.refuse(IP, reason, TRY_AGAIN_LATER) from error
        except IpamError:
            await asyncio.sleep(_IN_USE_RETRY_S)
    raise annotations.refuse(
        IP, "is in use: choose another address, or wait until its holder has ended", TRY_AGAIN_LATER
    )


async def _allocate_annotated(ipam: Ipam, ident: str, pool: Subnet, annotations: Annotations) -> Cidr:
    if not ipam.may_split(pool.range):
        raise annotations.refuse(SUBNET, _RING_IS_FULL)
    try:
        return await ipam.allocate(ident, pool, longest_free=True, timeout=_ANNOTATION_TIMEOUT_S)
    except Unavailable as error:
        reason = f"has no address available: {error}; choose a larger subnet, or end a pod in this one"
        raise annotations.refuse(SUBNET, reason, TRY_AGAIN_LATER) from error


class MacClaims:
    """Keeps a pod's author from taking a MAC address that is in use, by an annotation or through Multus."""

    def __init__(self, filters: AntiSpoofing) -> None:
        self._filters = filters
        # The addresses of the ADDs in progress, which the bridge has not seen yet.
        self._pending: set[bytes] = set()

    @contextlib.asynccontextmanager
    async def hold(self, ipam: Ipam, options: InterfaceOptions, *, is_new: bool) -> AsyncIterator[None]:
        """Hold the requested MAC address while a new interface is created. Raises CniError."""
        mac = options.mac
        if mac is None or not is_new or options.mac_declared or options.exemption.covers(mac):
            yield
            return
        if owner := await self._wait_until_unused(ipam, mac):
            reason = f"is in use on {owner}: choose another"
            if options.annotations.mac is not None:
                raise options.annotations.refuse(MAC, reason, TRY_AGAIN_LATER)
            raise CniError(f"MAC address {mac.hex(':')} {reason}", TRY_AGAIN_LATER)
        self._pending.add(mac)
        try:
            yield
        finally:
            self._pending.remove(mac)

    async def _wait_until_unused(self, ipam: Ipam, mac: bytes) -> str:
        """Return where the address is still in use after all attempts; empty if it is free."""
        # A peer's name is the MAC address of its bridge, also while the peer is down.
        if mac in map(peer_name_to_bytes, ipam.owners):
            return "the bridge of a node"
        owner = ""
        for _ in range(_IN_USE_ATTEMPTS):
            owner = await self._filters.find_mac_owner(mac) or ("this host" if mac in self._pending else "")
            if not owner:
                break
            await asyncio.sleep(_IN_USE_RETRY_S)
        return owner
