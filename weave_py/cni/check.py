"""Answers CHECK: whether the pod's network is as ADD left it. Source: CNI specification 1.1, "CHECK"."""

from collections.abc import Callable, Mapping
from ipaddress import ip_network
from typing import Any

from weave_py.cni.config import Network
from weave_py.cni.errors import CniError
from weave_py.cni.pod import Found
from weave_py.cni.result import addresses_of, list_objects, select_ips
from weave_py.host.containers.pod_port import FIRST_INTERFACE

_ALL = tuple(map(ip_network, ("0.0.0.0/0", "::/0")))


def check_addresses(container: str, interface: str, held: set[str], previous: Mapping[str, Any] | None) -> None:
    """Check that the container still holds the addresses of its interface in the previous result. Raises CniError."""
    if not held:
        raise CniError(f"{container} holds no address")
    for text in addresses_of(previous or {}, _is_named(interface)):
        if text.partition("/")[0] not in held:
            raise CniError(f"address {text} is not held by {container}")


def check_interface(interface: str, network: Network, held: set[str], found: Found | None) -> None:
    """Check that the interface exists, leads to the bridge, and has its address and routes. Raises CniError."""
    if found is None:
        raise CniError(f'interface "{interface}" is missing in the container')
    if not found.on_bridge:
        raise CniError(f'interface "{interface}" is not connected to bridge "{network.bridge}"')
    if not found.up:
        raise CniError(f'interface "{interface}" is down')
    there = {text.partition("/")[0] for text in found.addresses}
    wanted = {text.partition("/")[0] for text in addresses_of(network.previous or {}, _is_named(interface))}
    lost = wanted - there if wanted else set() if held & there else held
    if lost:
        raise CniError(f'address {min(lost)} is missing on interface "{interface}"')
    here = {route.destination for route in found.routes}
    for wish in network.routes:
        if wish.destination not in here:
            raise CniError(f'route to {wish.destination} is missing on interface "{interface}"')
    gave = [] if network.routes or interface != FIRST_INTERFACE else _destinations(network.previous or {}, interface)
    if any(str(everything) in gave and everything not in here for everything in _ALL):
        raise CniError(f'the default route is missing on interface "{interface}"')


def _is_named(interface: str) -> Callable[[Mapping[str, Any]], bool]:
    """Selects the pod's interface in a result, which may also have those of other plugins."""
    return lambda each: each.get("name") == interface and bool(each.get("sandbox"))


def _destinations(previous: Mapping[str, Any], interface: str) -> list[Any]:
    """Where the routes of a previous result lead, except those that another plugin has set as well."""
    gateways = {str(each.get("gateway")) for each in select_ips(previous, _is_named(interface))}
    routes = list_objects(previous, "routes")
    foreign = {str(each.get("dst")) for each in routes if str(each.get("gw")) not in gateways}
    return [each.get("dst") for each in routes if str(each.get("dst")) not in foreign]
