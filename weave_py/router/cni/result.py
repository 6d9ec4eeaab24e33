"""Encodes results and errors as JSON in the CNI version of the configuration, and reads results of earlier plugins.

Source: CNI specification 0.1.0 to 1.1.0, "Result"; libcni. Sans-IO.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from ipaddress import IPv4Address, IPv4Interface, IPv6Address, IPv6Interface
from typing import Any, NamedTuple

from linux.netlink.rtnetlink import Route
from weave_py.router.cni.errors import CniError

_FIRST_WITH_INTERFACES = (0, 3, 0)
_FIRST_WITHOUT_FAMILY = (1, 0, 0)
_FIRST_WITH_MTU = (1, 1, 0)
_ROUTE_OPTIONS = ("mtu", "advmss", "priority", "table", "scope")


class ResultInterface(NamedTuple):
    """An interface in a result."""

    name: str
    mac: str
    mtu: int  # in bytes
    sandbox: str = ""  # the path of its namespace; empty on the host


class IpConfig(NamedTuple):
    """An entry of a result's `ips`: an address of the pod, and the gateway of its family."""

    address: IPv4Interface | IPv6Interface
    gateway: IPv4Address | IPv6Address | None


class AddResult(NamedTuple):
    """The result of ADD. The addresses, one of each family, belong to the last interface, if any are listed."""

    addresses: Sequence[IpConfig]
    routes: Sequence[Route]
    dns: Mapping[str, Any]
    interfaces: Sequence[ResultInterface] = ()
    # The validated result of earlier plugins, which is passed on.
    prev_result: Mapping[str, Any] | None = None


def _parse_version(version: str) -> tuple[int, ...]:
    return tuple(map(int, version.split(".")))


def has_interfaces(version: str) -> bool:
    """Whether results of this version list interfaces, which plugin chaining requires."""
    return _parse_version(version) >= _FIRST_WITH_INTERFACES


def render_result(version: str, result: AddResult) -> bytes:
    """Encode the result in the format of this version, appended to the result of earlier plugins."""
    spec, prev_result = _parse_version(version), result.prev_result or {}
    document: dict[str, Any] = {**prev_result, "cniVersion": version}
    if not has_interfaces(version):
        for ip in result.addresses:
            in_family = (route for route in result.routes if route.destination.version == ip.address.version)
            routes = [_encode_route(route, False) for route in in_family]
            routes_field = {"routes": routes} if routes else {}
            document[f"ip{ip.address.version}"] = {"ip": str(ip.address), **_encode_gateway(ip), **routes_field}
    else:
        interfaces = [_encode_interface(interface, spec >= _FIRST_WITH_MTU) for interface in result.interfaces]
        last_index = len(prev_result.get("interfaces") or ()) + len(interfaces) - 1
        index_field = {"interface": last_index} if interfaces else {}
        ips = [
            {
                **({"version": str(ip.address.version)} if spec < _FIRST_WITHOUT_FAMILY else {}),
                **index_field,
                "address": str(ip.address),
                **_encode_gateway(ip),
            }
            for ip in result.addresses
        ]
        routes = [_encode_route(route, spec >= _FIRST_WITH_MTU) for route in result.routes]
        for name, added in (("interfaces", interfaces), ("ips", ips), ("routes", routes)):
            if added:
                document[name] = [*(prev_result.get(name) or ()), *added]
    document["dns"] = dict(result.dns) or prev_result.get("dns") or {}
    return _dump_json(document)


def render_error(version: str, error: CniError) -> bytes:
    """Encode an error. `version` is empty if the configuration was not decoded yet."""
    version_field = {"cniVersion": version} if version else {}
    details = {"details": error.details} if error.details else {}
    return _dump_json({**version_field, "code": error.code, "msg": str(error), **details})


def _encode_gateway(ip: IpConfig) -> dict[str, str]:
    return {} if ip.gateway is None else {"gateway": str(ip.gateway)}


def _encode_route(route: Route, with_options: bool) -> dict[str, Any]:
    gateway = {} if route.gateway is None else {"gw": str(route.gateway)}
    options = {name: value for name in _ROUTE_OPTIONS if with_options and (value := getattr(route, name)) is not None}
    return {"dst": str(route.destination), **gateway, **options}


def _encode_interface(interface: ResultInterface, with_mtu: bool) -> dict[str, Any]:
    sandbox = {"sandbox": interface.sandbox} if interface.sandbox else {}
    mtu = {"mtu": interface.mtu} if with_mtu else {}
    return {"name": interface.name, "mac": interface.mac, **mtu, **sandbox}


def _dump_json(document: Mapping[str, Any]) -> bytes:
    # No indentation: with it, Python's encoder takes five times as long.
    return (json.dumps(document) + "\n").encode()


def list_addresses(prev_result: Mapping[str, Any], select: Callable[[Mapping[str, Any]], bool]) -> list[str]:
    """List the addresses (`ip/prefix`) in a previous result of any version, except those of unselected interfaces."""
    cidrs = [ip.get("address") for ip in select_ips(prev_result, select)]
    cidrs += [ip.get("ip") for ip in (prev_result.get("ip4"), prev_result.get("ip6")) if isinstance(ip, dict)]
    return [cidr for cidr in cidrs if isinstance(cidr, str)]


def select_ips(prev_result: Mapping[str, Any], select: Callable[[Mapping[str, Any]], bool]) -> list[Mapping[str, Any]]:
    """Select the entries of `ips` in a previous result that belong to a selected interface, or to none."""
    others = {index for index, interface in enumerate(list_objects(prev_result, "interfaces")) if not select(interface)}
    ips = list_objects(prev_result, "ips")
    return [ip for ip in ips if not (isinstance(index := ip.get("interface"), int) and index in others)]


def list_objects(prev_result: Mapping[str, Any], name: str) -> list[Mapping[str, Any]]:
    """Read a list of a previous result. A malformed entry becomes an empty object, so that indices stay valid."""
    entries = prev_result.get(name)
    return [entry if isinstance(entry, dict) else {} for entry in entries] if isinstance(entries, list) else []
