"""Validates the options of podman networks and containers: each option is either implemented or refused by name.

podman stores what `create_network` returns, and passes it to every later call. Release 0.1.0 accepted all options
and ignored most. Its networks lack the marker `options_checked` and keep that behaviour, with a warning, so that
their containers still start. `addresses_checked`, which 0.2.0 did not write, does the same for static addresses.
Sources: podman-network-create(1), podman-run(1), netavark's plugin API, docs/hosts/podman.md.
"""

from collections.abc import Iterator, Mapping, Sequence
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import Any, NamedTuple

from weave_py.shared.ipam.inet6 import extract_ipv4

Document = Mapping[str, Any]

# podman allocates no addresses for an IPAM driver that it does not know.
_IPAM_OPTIONS = {"driver": "weave", "options_checked": "true", "addresses_checked": "true"}
_MTU_OPTIONS = ("mtu", "com.docker.network.driver.mtu")
_SUPPORTED_OPTIONS = (*_MTU_OPTIONS, "metric", "no_default_route", "dns", "ignore_published_ports")
_MIN_MTU, _MAX_MTU, MAX_METRIC = 68, 65535, (1 << 32) - 1
# Replies from published ports must leave by the network that publishes them, whose default route has the metric 100.
_METRIC_BESIDE_BRIDGE = 1024
_BOOLEANS = {"1": True, "t": True, "true": True, "0": False, "f": False, "false": False}
_ONE_BRIDGE = "all networks share the router's bridge"
_OTHER_DRIVERS = "it belongs to the drivers macvlan and ipvlan"
_REFUSAL_REASONS = {
    "isolate": f"{_ONE_BRIDGE}; use --internal with a --subnet of its own",
    "vlan": f"{_ONE_BRIDGE}, which has no VLANs",
    "vrf": _ONE_BRIDGE,
    "mode": "the router manages the bridge",
    "com.docker.network.bridge.name": _ONE_BRIDGE,
    "parent": _OTHER_DRIVERS,
    "bclim": _OTHER_DRIVERS,
}


class NetavarkError(Exception):
    """The call failed; podman shows the text, one line."""


class StaticRoute(NamedTuple):
    """A route of `--route`."""

    destination: IPv4Network | IPv6Network
    gateway: IPv4Address | IPv6Address
    metric: int  # 0 for the kernel's default


class PodmanOptions(NamedTuple):
    """The options of one attachment."""

    subnet: str = ""
    mtu: int = 0  # 0 for the default
    default_route: bool = True
    metric: int = 0  # 0 for the default
    routes: tuple[StaticRoute, ...] = ()
    dns: bool = True  # selects our DNS server
    addresses: tuple[str, ...] = ()
    mac: str = ""
    is_internal: bool = False


def create_network(network: Document) -> dict[str, Any]:
    """The description of a new network, for podman to store. Raises NetavarkError."""
    for refusal in _list_network_refusals(network):
        raise NetavarkError(refusal)
    # `dns_enabled` would start podman's own DNS server, so its value moves to the options.
    options = {"dns": "true" if network.get("dns_enabled") else "false", **(network.get("options") or {})}
    subnets = [{"subnet": entry["subnet"]} for entry in network.get("subnets") or ()]
    stored = {**network, "subnets": subnets, "options": options, "dns_enabled": False, "ipam_options": _IPAM_OPTIONS}
    _parse_network(stored)
    return stored


def parse_attachment(request: Document) -> tuple[PodmanOptions, list[str]]:
    """The options for attaching a container, and warnings for the user. Raises NetavarkError."""
    network, container = request["network"], request["network_options"]
    # netavark passes published ports to every network, and a plugin cannot see the container's other networks.
    if request.get("port_mappings") and not _parse_boolean(network.get("options") or {}, "ignore_published_ports"):
        raise NetavarkError(
            "--publish: weave cannot publish ports; create the network with -o ignore_published_ports=true, "
            "and publish them on another --network"
        )
    addresses, mac = _list_static_addresses(container), container.get("static_mac") or ""
    refusals = [*_list_dns_refusals(network), *_list_container_refusals(container)]
    if _has_marker(network, "options_checked"):
        for refusal in refusals:
            raise NetavarkError(refusal)
        return _parse_network(network)._replace(addresses=addresses, mac=mac), []
    ignored = [f"--{name}" for name, key in (("internal", "internal"), ("route", "routes")) if network.get(key)]
    ignored += [f"--opt {name}" for name in network.get("options") or ()]
    if ignored:
        refusals.append(f"{', '.join(ignored)}: network {network['name']} is of an earlier release; create it again")
    return PodmanOptions(_get_subnet(network), addresses=addresses[:1], mac=mac), [
        f"ignoring {entry}" for entry in refusals
    ]


def check_addresses(network: Document, addresses: Sequence[str], subnet: IPv4Network) -> list[str]:
    """Refuse static addresses outside a subnet; a network from before 0.3.0 gets warnings. Raises NetavarkError."""
    refusals = [
        f"{'--ip' if address.version == 4 else '--ip6'} {address}: not an address of {subnet}; choose one of these"
        for address in map(ip_address, addresses)
        if (extract_ipv4(address) if isinstance(address, IPv6Address) else address) not in subnet
    ]
    if refusals and _has_marker(network, "addresses_checked"):
        raise NetavarkError(refusals[0])
    return refusals


def _has_marker(network: Document, marker: str) -> bool:
    """Whether a release that writes this marker has created the network."""
    return bool((network.get("ipam_options") or {}).get(marker))


def _list_network_refusals(network: Document) -> Iterator[str]:
    subnets = network.get("subnets") or []
    for subnet in subnets:
        if ":" in subnet["subnet"]:
            yield f"--subnet {subnet['subnet']}: IPv6 subnets follow from the router's --ipalloc-range6; leave it out"
        if subnet.get("gateway"):
            yield "--gateway: each host is the gateway of its containers; for another one use --route"
        if subnet.get("lease_range"):
            yield "--ip-range: the routers allocate from the whole subnet; use a smaller --subnet"
    if len(subnets) > 1:
        yield f"--subnet {subnets[1]['subnet']}: a network has one subnet; create another network for it"
    if driver := (network.get("ipam_options") or {}).get("driver"):
        yield f"--ipam-driver {driver}: the routers allocate the addresses; leave it out"
    if name := network.get("network_interface"):
        yield f"--interface-name {name}: {_ONE_BRIDGE}; leave it out"
    for name in network.get("options") or ():
        if name not in _SUPPORTED_OPTIONS:
            reason = _REFUSAL_REASONS.get(name, f"unknown option; weave has {', '.join(_SUPPORTED_OPTIONS)}")
            yield f"--opt {name}: {reason}"
    yield from _list_dns_refusals(network)


def _list_dns_refusals(network: Document) -> Iterator[str]:
    """List the DNS options that are refused.

    Each container is checked too, because `podman network update` adds servers without calling the plugin.
    """
    for server in network.get("network_dns_servers") or ():
        yield f"--dns {server}: the router forwards the queries of all networks alike; give it --dns-upstream instead"


def _list_static_addresses(container: Document) -> tuple[str, ...]:
    """List the static addresses.

    `podman network reload` appends the container's current addresses to those that the user gave.
    """
    return tuple(dict.fromkeys(container.get("static_ips") or ()))


def _list_container_refusals(container: Document) -> Iterator[str]:
    versions = [ip_address(address).version for address in _list_static_addresses(container)]
    if len(versions) > len(set(versions)):
        yield "several ip= or ip6=: an interface gets one address of each family"
    for name in container.get("options") or ():
        if name == "host_interface_name":
            yield "host_interface_name: the router recognises its ports by their names; leave it out"
        else:
            yield f"{name}: unknown option of --network; weave has alias, ip, ip6, mac, interface_name"


def _parse_network(network: Document) -> PodmanOptions:
    options = network.get("options") or {}
    mtus = {_parse_number(options, name, _MIN_MTU, _MAX_MTU) for name in _MTU_OPTIONS if name in options}
    if len(mtus) > 1:
        raise NetavarkError(f"--opt {' and '.join(_MTU_OPTIONS)} differ: give one of them")
    default_route = not (_parse_boolean(options, "no_default_route") or network.get("internal"))
    metric = _parse_number(options, "metric", 0, MAX_METRIC)
    if metric and not default_route:
        raise NetavarkError("--opt metric: this network has no default route; leave it out")
    if _parse_boolean(options, "ignore_published_ports") and default_route and "metric" not in options:
        metric = _METRIC_BESIDE_BRIDGE
    return PodmanOptions(
        subnet=_get_subnet(network),
        mtu=max(mtus, default=0),
        default_route=default_route,
        metric=metric,
        routes=tuple(map(_parse_route, network.get("routes") or ())),
        dns=_parse_boolean(options, "dns"),
        is_internal=bool(network.get("internal")),
    )


def _get_subnet(network: Document) -> str:
    return next((str(entry["subnet"]) for entry in network.get("subnets") or ()), "")


def _parse_number(options: Document, name: str, minimum: int, maximum: int) -> int:
    text = options.get(name, "0")
    if not (text.isdecimal() and len(text) <= len(str(maximum)) and (minimum <= int(text) <= maximum or not int(text))):
        raise NetavarkError(f"--opt {name}={text}: give a number from {minimum} to {maximum}")
    return int(text)


def _parse_boolean(options: Document, name: str) -> bool:
    text = options.get(name, "false")
    if text.lower() not in _BOOLEANS:
        raise NetavarkError(f"--opt {name}={text}: give true or false")
    return _BOOLEANS[text.lower()]


def _parse_route(route: Document) -> StaticRoute:
    destination = ip_network(route["destination"], strict=False)
    if route.get("route_type") not in (None, "", "unicast") or not route.get("gateway"):
        raise NetavarkError(f"--route {destination}: only routes with a gateway are implemented")
    gateway = ip_address(route["gateway"])
    if gateway.version != destination.version:
        raise NetavarkError(f"--route {destination},{gateway}: give a gateway of the same address family")
    return StaticRoute(destination, gateway, route.get("metric") or 0)
