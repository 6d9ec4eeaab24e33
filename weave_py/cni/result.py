"""Results and errors as JSON, each in the version of the configuration.

Source: CNI specification 0.1.0 to 1.1.0, "Result"; libcni.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from ipaddress import IPv4Address, IPv4Interface, IPv6Address, IPv6Interface
from typing import Any, NamedTuple

from linux.netlink.rtnetlink import Route
from weave_py.cni.errors import CniError

_FIRST_WITH_INTERFACES = (0, 3, 0)
_FIRST_WITHOUT_FAMILY = (1, 0, 0)
_FIRST_WITH_MTU = (1, 1, 0)
_ROUTE_OPTIONS = ("mtu", "advmss", "priority", "table", "scope")


class Interface(NamedTuple):
    """An interface in a result; `sandbox` is the path of its namespace, empty on the host. `mtu` in octets."""

    name: str
    mac: str
    mtu: int
    sandbox: str = ""


class Assigned(NamedTuple):
    """An address of the pod, and the gateway of its family."""

    address: IPv4Interface | IPv6Interface
    gateway: IPv4Address | IPv6Address | None


class Result(NamedTuple):
    """The result of ADD. The addresses, one of each family, belong to the last interface, if any are listed."""

    addresses: Sequence[Assigned]
    routes: Sequence[Route]
    dns: Mapping[str, Any]
    interfaces: Sequence[Interface] = ()
    # The validated result of earlier plugins, which is passed on.
    previous: Mapping[str, Any] | None = None


def numbers(version: str) -> tuple[int, ...]:
    """The version as numbers, for comparison."""
    return tuple(map(int, version.split(".")))


def has_interfaces(version: str) -> bool:
    """Whether results of this version list interfaces, and so can be passed from plugin to plugin."""
    return numbers(version) >= _FIRST_WITH_INTERFACES


def render(version: str, result: Result) -> bytes:
    """The result in the format of this version, behind what earlier plugins made."""
    number, previous = numbers(version), result.previous or {}
    document: dict[str, Any] = {**previous, "cniVersion": version}
    if not has_interfaces(version):
        for each in result.addresses:
            own = [_route(route, False) for route in result.routes if route.destination.version == each.address.version]
            listed = {"routes": own} if own else {}
            document[f"ip{each.address.version}"] = {"ip": str(each.address), **_gateway(each), **listed}
    else:
        interfaces = [_interface(each, number >= _FIRST_WITH_MTU) for each in result.interfaces]
        place = {"interface": len(previous.get("interfaces") or ()) + len(interfaces) - 1} if interfaces else {}
        ips = [
            {
                **({"version": str(each.address.version)} if number < _FIRST_WITHOUT_FAMILY else {}),
                **place,
                "address": str(each.address),
                **_gateway(each),
            }
            for each in result.addresses
        ]
        routes = [_route(route, number >= _FIRST_WITH_MTU) for route in result.routes]
        for name, added in (("interfaces", interfaces), ("ips", ips), ("routes", routes)):
            if added:
                document[name] = [*(previous.get(name) or ()), *added]
    document["dns"] = dict(result.dns) or previous.get("dns") or {}
    return _json(document)


def render_error(version: str, error: CniError) -> bytes:
    """The error in the format of this version, which is left out if it is not known yet."""
    known = {"cniVersion": version} if version else {}
    details = {"details": error.details} if error.details else {}
    return _json({**known, "code": error.code, "msg": str(error), **details})


def _gateway(assigned: Assigned) -> dict[str, str]:
    return {} if assigned.gateway is None else {"gateway": str(assigned.gateway)}


def _route(route: Route, with_options: bool) -> dict[str, Any]:
    gateway = {} if route.gateway is None else {"gw": str(route.gateway)}
    options = {name: value for name in _ROUTE_OPTIONS if with_options and (value := getattr(route, name)) is not None}
    return {"dst": str(route.destination), **gateway, **options}


def _interface(interface: Interface, with_mtu: bool) -> dict[str, Any]:
    sandbox = {"sandbox": interface.sandbox} if interface.sandbox else {}
    mtu = {"mtu": interface.mtu} if with_mtu else {}
    return {"name": interface.name, "mac": interface.mac, **mtu, **sandbox}


def _json(document: Mapping[str, Any]) -> bytes:
    # With an indentation, Python's encoder takes five times as long.
    return (json.dumps(document) + "\n").encode()


def addresses_of(previous: Mapping[str, Any], wanted: Callable[[Mapping[str, Any]], bool]) -> list[str]:
    """The addresses, `ip/prefix`, in a previous result of any version, except those of interfaces not `wanted`."""
    found = [each.get("address") for each in select_ips(previous, wanted)]
    found += [old.get("ip") for old in (previous.get("ip4"), previous.get("ip6")) if isinstance(old, dict)]
    return [text for text in found if isinstance(text, str)]


def select_ips(previous: Mapping[str, Any], wanted: Callable[[Mapping[str, Any]], bool]) -> list[Mapping[str, Any]]:
    """The entries of `ips` in a previous result that name a wanted interface, or none."""
    others = {at for at, each in enumerate(list_objects(previous, "interfaces")) if not wanted(each)}
    listed = list_objects(previous, "ips")
    return [each for each in listed if not (isinstance(at := each.get("interface"), int) and at in others)]


def list_objects(previous: Mapping[str, Any], name: str) -> list[Mapping[str, Any]]:
    """A list of a previous result; what is malformed counts as an empty object, so that indices stay valid."""
    listed = previous.get(name)
    return [each if isinstance(each, dict) else {} for each in listed] if isinstance(listed, list) else []
