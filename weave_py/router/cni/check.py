"""CNI CHECK: verifies that a pod's network is still as ADD left it. Source: CNI specification 1.1, "CHECK". Sans-IO."""

from collections.abc import Callable, Mapping
from ipaddress import ip_network
from typing import Any

from weave_py.router.bridge.ports.pod_port import FIRST_INTERFACE
from weave_py.router.cni.config import NetworkConfig
from weave_py.router.cni.errors import CniError
from weave_py.router.cni.pod import InterfaceState
from weave_py.router.cni.result import list_addresses, list_objects, select_ips

_DEFAULT_ROUTES = tuple(map(ip_network, ("0.0.0.0/0", "::/0")))


def check_addresses(container: str, interface: str, leased: set[str], prev_result: Mapping[str, Any] | None) -> None:
    """Check that the container still has the leases of its interface's addresses in `prev_result`. Raises CniError."""
    if not leased:
        raise CniError(f"{container} holds no address")
    for cidr in list_addresses(prev_result or {}, _match_interface(interface)):
        if cidr.partition("/")[0] not in leased:
            raise CniError(f"address {cidr} is not held by {container}")


def check_interface(interface: str, network: NetworkConfig, leased: set[str], state: InterfaceState | None) -> None:
    """Check that the interface exists, is attached to the bridge, and has its addresses and routes. Raises CniError."""
    if state is None:
        raise CniError(f'interface "{interface}" is missing in the container')
    if not state.on_bridge:
        raise CniError(f'interface "{interface}" is not connected to bridge "{network.bridge}"')
    if not state.up:
        raise CniError(f'interface "{interface}" is down')
    prev_result = network.prev_result or {}
    present = {cidr.partition("/")[0] for cidr in state.addresses}
    expected = {cidr.partition("/")[0] for cidr in list_addresses(prev_result, _match_interface(interface))}
    # Without a previous result, any one of the container's leases is enough.
    missing = expected - present if expected else set() if leased & present else leased
    if missing:
        raise CniError(f'address {min(missing)} is missing on interface "{interface}"')
    routed = {route.destination for route in state.routes}
    for route in network.routes:
        if route.destination not in routed:
            raise CniError(f'route to {route.destination} is missing on interface "{interface}"')
    added = [] if network.routes or interface != FIRST_INTERFACE else _list_own_destinations(prev_result, interface)
    if any(str(default) in added and default not in routed for default in _DEFAULT_ROUTES):
        raise CniError(f'the default route is missing on interface "{interface}"')


def _match_interface(interface: str) -> Callable[[Mapping[str, Any]], bool]:
    """A predicate for the pod's interface in a result, which may also list the interfaces of other plugins."""
    return lambda entry: entry.get("name") == interface and bool(entry.get("sandbox"))


def _list_own_destinations(prev_result: Mapping[str, Any], interface: str) -> list[Any]:
    """The destinations of the routes in a previous result, except those for which another plugin has a route too."""
    gateways = {str(ip.get("gateway")) for ip in select_ips(prev_result, _match_interface(interface))}
    routes = list_objects(prev_result, "routes")
    foreign = {str(route.get("dst")) for route in routes if str(route.get("gw")) not in gateways}
    return [route.get("dst") for route in routes if str(route.get("dst")) not in foreign]
