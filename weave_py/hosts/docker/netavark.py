"""The podman network driver `weave`: netavark calls this program, which calls the CNI plugin.

    PLUGIN_DIR/weave create|setup NAMESPACE|teardown NAMESPACE|info

`weave setup-podman` writes that file into netavark's plugin directory. Source: netavark's plugin API documentation.
"""

import contextlib
import errno
import json
import os
import shlex
import subprocess
import sys
from collections.abc import Sequence
from ipaddress import IPv4Address, IPv4Network, IPv6Address, ip_address, ip_interface, ip_network
from pathlib import Path
from typing import Any

from dns.interfaces import SHORT_LABEL
from linux import netns
from linux.errors import HostError
from linux.files import write_atomically
from linux.netlink.rtnetlink import Route, Rtnetlink
from weave_py import __version__
from weave_py.hosts.docker.dns_alias import assign_server_address
from weave_py.hosts.docker.podman_options import (
    MAX_METRIC,
    Document,
    NetavarkError,
    PodmanOptions,
    check_addresses,
    create_network,
    parse_attachment,
)
from weave_py.router.bridge.ports.discovery import list_endpoints
from weave_py.router.bridge.ports.pod_port import PodPort
from weave_py.router.cni.commands import warn_without_forwarding
from weave_py.router.cni.dual_stack import DEFAULT_DESTINATIONS
from weave_py.router.cni.install import CNI_SHIM
from weave_py.router.containers.commands import register_name
from weave_py.router.containers.lease_requests import delete_names
from weave_py.router.names.commands import await_dns_address
from weave_py.shared.console.client import CliError, NoRouterError, NotServedError, build_path, call_router
from weave_py.shared.console.families import fetch_families
from weave_py.shared.console.timing import TIMING

# The time limit for the CNI plugin, which itself waits for a starting router and for an address.
_CNI_TIMEOUT_S = 120.0
_PLUGIN_API_VERSION = "1.0.0"
_CNI_VERSION = "1.0.0"
# podman adds a prefix of this length of a container's ID to its aliases.
_SHORT_ID_DIGITS = 12
_MAX_INTERFACE_ALIAS = 255
# The metric of a route that is added without one, by IP version.
_KERNEL_METRICS = {4: 0, 6: 1024}
# A directory in which netavark searches for plugins.
_PLUGIN_DIR = Path("/usr/local/lib/netavark")


def handle_create(network: Document) -> dict[str, Any]:
    """The description of a new network, for podman to store. Raises NetavarkError, CliError."""
    stored = create_network(network)
    if network.get("ipv6_enabled") and 6 not in fetch_families().order:
        raise NetavarkError("--ipv6: no router with IPv6 runs on this host; launch it with --ipalloc-range6")
    for subnet in (entry["subnet"] for entry in stored["subnets"]):
        if not ip_network(subnet, strict=False).overlaps(universe := _fetch_range()):
            _print_warning(f"--subnet {subnet} is outside --ipalloc-range {universe}: give each container an --ip")
    return stored


def _fetch_range() -> IPv4Network:
    """The routers' allocation range; all addresses until a router allocates. Raises CliError."""
    with contextlib.suppress(NoRouterError):
        if text := call_router("GET", build_path("report", format="{{if .IPAM}}{{.IPAM.Range}}{{end}}")).strip():
            return IPv4Network(text)
    return IPv4Network("0.0.0.0/0")


def handle_setup(namespace: str, request: Document) -> dict[str, Any]:
    """Attach a container, and return its interface, addresses and DNS server. Raises NetavarkError, OSError."""
    options, warnings = parse_attachment(request)
    if options.addresses:
        subnet = IPv4Network(options.subnet, strict=False) if options.subnet else _fetch_range()
        warnings += check_addresses(request["network"], options.addresses, subnet)
    for warning in warnings:
        _print_warning(warning)
    result = json.loads(_call_cni("ADD", namespace, request, options))
    addresses = [entry["address"] for entry in result["ips"]]
    name = request["network_options"]["interface_name"]
    mac = next(entry["mac"] for entry in result["interfaces"] if entry.get("sandbox") and entry["name"] == name)
    domains = _register_names(request, addresses)
    servers = _await_dns_server() if domains and options.dns else []
    try:
        if options.is_internal:
            _report_internal(namespace, request)
        netns.run_in_namespace(namespace, lambda: _store_name(name, request["container_name"]))
        netns.run_in_namespace(namespace, lambda: _adjust_routes(name, options, result["ips"], servers))
    except (CliError, HostError, NetavarkError, OSError) as error:
        # netavark does not call `handle_teardown` after a failed `handle_setup`.
        handle_teardown(namespace, request)
        raise NetavarkError(str(error)) from error
    return {
        "dns_server_ips": [_choose_server_address(namespace, request, server) for server in servers],
        "dns_search_domains": domains if servers else [],
        "interfaces": {name: {"mac_address": mac, "subnets": [{"ipnet": address} for address in addresses]}},
    }


def handle_teardown(namespace: str, request: Document) -> None:
    """Detach a container. Releasing its address also removes its DNS records. Raises NetavarkError, OSError."""
    # Without a namespace or a router, no reload brings names back.
    with contextlib.suppress(CliError, HostError, OSError):
        _remove_names(namespace, request)
    _call_cni("DEL", namespace, request, PodmanOptions())


def _print_warning(text: str) -> None:
    print(f"weave: {text}", file=sys.stderr)


def _report_internal(namespace: str, request: Document) -> None:
    """Have the router's DNS server, if it has one, forward none of the container's queries. Raises CliError."""
    with contextlib.suppress(NotServedError):
        path = build_path("internal", request["container_id"], request["network"]["name"])
        call_router("PUT", path, [("netns", os.path.abspath(namespace))])


def _register_names(request: Document, addresses: Sequence[str]) -> list[str]:
    """Register the container's name and aliases in DNS. Returns the search domains: none if DNS is off."""
    container = request["container_id"]
    aliases = dict.fromkeys([request["container_name"], *(request["network_options"].get("aliases") or ())])
    aliases.pop(container[:_SHORT_ID_DIGITS], None)
    try:
        domain = call_router("GET", "/domain").strip().rstrip(".")
    except NotServedError:
        return []
    except CliError as error:
        _print_warning(f"the container gets no names: {error}")
        return []
    for alias in aliases:
        try:
            register_name(container, _qualify_alias(alias, domain), addresses, check_alive=False)
        except CliError as error:
            _print_warning(f"the name {alias!a} is not registered: {error}")
    return [f"{SHORT_LABEL}.{domain}"]


def _qualify_alias(alias: str, domain: str) -> str:
    return alias if alias.rstrip(".").lower().endswith(f".{domain.lower()}") else f"{alias}.{domain}"


def _store_name(interface: str, name: str) -> None:
    """Keep the registered name as the interface's alias, since `podman rename` calls no plugin. Raises OSError."""
    with Rtnetlink() as kernel:
        if link := kernel.get_link(interface):
            kernel.set_alias(link.index, name[:_MAX_INTERFACE_ALIAS])


def _remove_names(namespace: str, request: Document) -> None:
    """Remove the names that came from podman, so that a reload restores only those of `weave dns-add`."""

    def read_interface() -> tuple[str, list[str]]:
        with Rtnetlink() as kernel:
            link = kernel.get_link(request["network_options"]["interface_name"])
            return ("", []) if link is None else (link.alias, kernel.list_addresses(link.index))

    name, addresses = netns.run_in_namespace(namespace, read_interface)
    # A router that hangs must not delay the container's end.
    domain = call_router("GET", "/domain", timeout=TIMING.report_timeout).strip().rstrip(".")
    for alias in (name or request["container_name"], *(request["network_options"].get("aliases") or ())):
        delete_names(request["container_id"], addresses, fqdn=_qualify_alias(alias, domain))


def _await_dns_server() -> list[str]:
    """The address of the router's DNS server; none on a timeout, or if containers reach none."""
    try:
        if ip_address(server := await_dns_address()).is_unspecified:
            raise CliError(f"DNS listens on {server}; 'weave dns-args' shows the remedy")
        return [server]
    except CliError as error:
        _print_warning(f"the container cannot resolve the mesh's names: {error}")
        return []


def _choose_server_address(namespace: str, request: Document, server: str) -> str:
    """Return an address of the DNS server that no other network of the container has reported."""
    container, interface = request["container_id"], request["network_options"]["interface_name"]
    try:
        ports = (port for port in list_endpoints() if isinstance(port, PodPort) and port.container == container)
        is_first = all(port.interface == interface for port in ports)
        return netns.run_in_namespace(namespace, lambda: assign_server_address(server, interface, is_first=is_first))
    except (HostError, OSError) as error:
        _print_warning(f"the container loses its name server if one of its weave networks is disconnected: {error}")
        return server


def _adjust_routes(
    interface: str, options: PodmanOptions, assigned: Sequence[Document], servers: Sequence[str]
) -> None:
    """Adapt the CNI plugin's routes to the options, in the container's namespace. Raises NetavarkError, OSError.

    The CNI plugin chooses the gateway only for its own default route, so that route is replaced afterwards.
    """
    with Rtnetlink() as kernel:
        link = kernel.get_link(interface)
        if link is None:
            raise NetavarkError(f"{interface} was removed meanwhile")
        for gateway in (ip_address(entry["gateway"]) for entry in assigned if entry.get("gateway")):
            # The route is missing if another network has the default route, which is no error.
            kernel.delete_route(link.index, Route(DEFAULT_DESTINATIONS[gateway.version], gateway))
            if options.default_route:
                _add_default_route(kernel, link.index, gateway, options.metric)
            for server in map(ip_address, () if options.default_route else servers):
                on_link = any(server in ip_interface(entry["address"]).network for entry in assigned)
                if server.version == gateway.version and not on_link and server != gateway:
                    kernel.add_route(link.index, Route(ip_network(server), gateway), append=True)
        for destination, router, metric in options.routes:
            try:
                if not kernel.add_route(link.index, Route(destination, router, priority=metric), static=True):
                    raise OSError(errno.EEXIST, os.strerror(errno.EEXIST))
            except OSError as error:
                raise NetavarkError(f"--route {destination},{router}: {error.strerror}") from error


def _add_default_route(kernel: Rtnetlink, index: int, gateway: IPv4Address | IPv6Address, metric: int) -> None:
    """Use the first free metric, so that this route takes over when an earlier network is disconnected.

    With equal metrics, IPv6 would balance the traffic over both networks (ECMP).
    """
    for priority in range(metric or _KERNEL_METRICS[gateway.version], MAX_METRIC + 1):
        if kernel.add_route(index, Route(DEFAULT_DESTINATIONS[gateway.version], gateway, priority=priority)):
            return


def _call_cni(command: str, namespace: str, request: Document, options: PodmanOptions) -> str:
    """Call the CNI plugin and return its output. Raises NetavarkError, OSError."""
    name = request["network"]["name"]
    configuration: dict[str, Any] = {"cniVersion": _CNI_VERSION, "name": name, "type": "weave-net"}
    if options.subnet:
        configuration["ipam"] = {"subnet": options.subnet}
    if options.mtu:
        configuration["mtu"] = options.mtu
    if options.mac:
        configuration["runtimeConfig"] = {"mac": options.mac}
    variables = {
        "CNI_COMMAND": command,
        "CNI_CONTAINERID": request["container_id"],
        "CNI_NETNS": namespace,
        "CNI_IFNAME": request["network_options"]["interface_name"],
        "CNI_PATH": str(CNI_SHIM.parent),
        "CNI_ARGS": f"IP={','.join(options.addresses)}" if options.addresses else "",
    }
    result = subprocess.run(
        ["weave-net"],
        executable=CNI_SHIM,
        env={**os.environ, **variables},
        input=json.dumps(configuration),
        capture_output=True,
        encoding="utf-8",
        errors="backslashreplace",
        timeout=_CNI_TIMEOUT_S,
        check=False,
    )
    if result.returncode:
        try:
            document = json.loads(result.stdout)
        except ValueError:
            raise NetavarkError(result.stderr.strip() or f"the CNI plugin ended with {result.returncode}") from None
        raise NetavarkError(" ".join(filter(None, (document.get("msg"), document.get("details")))))
    return result.stdout


def install_driver(directory: Path) -> Path:
    """Write the program that netavark calls, under the driver's name. Raises OSError."""
    directory.mkdir(parents=True, exist_ok=True)
    program = directory / "weave"
    script = f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -P -m weave_py.cli.netavark "$@"\n'
    write_atomically(program, os.fsencode(script), 0o755)
    return program


def setup_podman() -> int:
    """Run `weave setup-podman`. Raises CliError."""
    try:
        program = install_driver(_PLUGIN_DIR)
    except OSError as error:
        raise CliError(f"unable to write {_PLUGIN_DIR}/weave: {error.strerror}") from error
    print(f"wrote {program}; make a network: podman network create -d weave weave", file=sys.stderr)
    warn_without_forwarding()
    return 0


def main(arguments: list[str]) -> int:
    """Handle one call from netavark. The result or error goes to standard output. Returns the exit code."""
    try:
        match arguments:
            case ["info"]:
                print(json.dumps({"version": __version__, "api_version": _PLUGIN_API_VERSION}))
            case ["create"]:
                print(json.dumps(handle_create(json.load(sys.stdin.buffer))))
            case ["setup", namespace]:
                print(json.dumps(handle_setup(namespace, json.load(sys.stdin.buffer))))
            case ["teardown", namespace]:
                handle_teardown(namespace, json.load(sys.stdin.buffer))
            case _:
                raise NetavarkError("podman calls this program: create, setup NAMESPACE, teardown NAMESPACE or info")
    except (NetavarkError, CliError, OSError, ValueError, KeyError, subprocess.TimeoutExpired) as error:
        print(json.dumps({"error": str(error)}))
        return 1
    return 0
