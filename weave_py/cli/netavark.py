"""The driver `weave` for podman's networks: netavark calls this program, and this program calls the CNI plugin.

    PLUGINS/weave create|setup NAMESPACE|teardown NAMESPACE|info

PLUGINS is netavark's directory of plugins, where `weave setup-podman` writes the file.
Source: netavark's description of its plugin API.
"""

import contextlib
import json
import os
import shlex
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_interface, ip_network
from pathlib import Path
from typing import Any

from linux import netns
from linux.errors import HostError
from linux.files import write_atomically
from linux.netlink.iproute import IPRoute
from linux.netlink.rtnetlink import Route, Rtnetlink
from weave_py import __version__
from weave_py.cli.addresses import put_name
from weave_py.cli.client import AbsentError, CliError, NotServedError, UsageError, call
from weave_py.cli.cni import warn_without_forwarding
from weave_py.cli.families import families
from weave_py.cli.podman_options import MAX_METRIC, Document, NetavarkError, Options, create_network, parse_attachment
from weave_py.cni.dual_stack import EVERYWHERE
from weave_py.cni.install import CNI_SHIM

_API = "1.0.0"
_LIMIT_S = 120
_CNI_VERSION = "1.0.0"
# The first container creates the ring, and the name server gets its address a moment later.
_DNS_LIMIT_S, _DNS_POLL_S = 5.0, 0.1
# podman adds this many characters of a container's id to its aliases.
_SHORT_ID_SIZE = 12
# The metric of a route that is added without one, by IP version.
_KERNEL_METRICS = {4: 0, 6: 1024}

# A directory in which netavark searches for plugins.
PLUGINS = Path("/usr/local/lib/netavark")


def create(network: Document) -> dict[str, Any]:
    """The description of a new network, for podman to store. Raises NetavarkError, CliError."""
    stored = create_network(network)
    if network.get("ipv6_enabled") and 6 not in families().order:
        raise NetavarkError("--ipv6: no router with IPv6 runs on this host; launch it with --ipalloc-range6")
    return stored


def setup(namespace: str, request: Document) -> dict[str, Any]:
    """Attach a container. Returns its interface, addresses and name server for podman.

    Raises NetavarkError, OSError.
    """
    options, warnings = parse_attachment(request)
    for warning in warnings:
        _warn(warning)
    result = json.loads(_call_cni("ADD", namespace, request, options))
    addresses = [each["address"] for each in result["ips"]]
    name = request["network_options"]["interface_name"]
    mac = next(each["mac"] for each in result["interfaces"] if each.get("sandbox") and each["name"] == name)
    domains = _register_names(request, addresses)
    servers = _find_name_server() if domains and options.dns else []
    try:
        netns.inside(namespace, lambda: _change_routes(name, options, result["ips"], servers))
    except (HostError, NetavarkError, OSError) as error:
        # netavark does not call `teardown` after a failed `setup`.
        teardown(namespace, request)
        raise NetavarkError(str(error)) from error
    return {
        "dns_server_ips": servers,
        "dns_search_domains": domains if servers else [],
        "interfaces": {name: {"mac_address": mac, "subnets": [{"ipnet": address} for address in addresses]}},
    }


def teardown(namespace: str, request: Document) -> None:
    """Detach a container. Its names end with its address. Raises NetavarkError, OSError."""
    _call_cni("DEL", namespace, request, Options())


def _warn(text: str) -> None:
    print(f"weave: {text}", file=sys.stderr)


def _register_names(request: Document, addresses: Sequence[str]) -> list[str]:
    """Register the container's name and aliases. Returns the search domains: none if the router serves no names."""
    container = request["container_id"]
    aliases = dict.fromkeys([request["container_name"], *(request["network_options"].get("aliases") or ())])
    aliases.pop(container[:_SHORT_ID_SIZE], None)
    try:
        domain = call("GET", "/domain").strip().rstrip(".")
    except NotServedError:
        return []
    except CliError as error:
        _warn(f"the container gets no names: {error}")
        return []
    for alias in aliases:
        try:
            put_name(container, f"{alias}.{domain}", addresses, check_alive=False)
        except CliError as error:
            _warn(f"the name {alias!a} is not registered: {error}")
    return [domain]


def _find_name_server() -> list[str]:
    """The address of the router's name server; none if it has no address in time."""
    deadline = time.monotonic() + _DNS_LIMIT_S
    while True:
        try:
            return [call("GET", "/dns-address").strip()]
        except CliError as error:
            if isinstance(error, AbsentError) or time.monotonic() > deadline:
                _warn(f"the container cannot resolve the mesh's names: {error}")
                return []
        time.sleep(_DNS_POLL_S)


def _change_routes(interface: str, options: Options, assigned: Sequence[Document], servers: Sequence[str]) -> None:
    """Adapt the CNI plugin's routes to the options, in the container's namespace. Raises NetavarkError, OSError.

    The CNI plugin chooses the gateway only for its own default route, so that route is replaced afterwards.
    """
    with Rtnetlink() as kernel, IPRoute() as ip:
        link = kernel.link(interface)
        if link is None:
            raise NetavarkError(f"{interface} was removed meanwhile")
        for gateway in (ip_address(each["gateway"]) for each in assigned if each.get("gateway")):
            family = socket.AF_INET if gateway.version == 4 else socket.AF_INET6
            # It is missing if another network has the default route.
            with contextlib.suppress(ProcessLookupError):
                ip.route("del", family=family, dst_len=0, gateway=str(gateway), oif=link.index)
            if options.default_route:
                _add_default_route(kernel, link.index, gateway, options.metric)
            for server in map(ip_address, () if options.default_route else servers):
                on_link = any(server in ip_interface(each["address"]).network for each in assigned)
                if server.version == gateway.version and not on_link and server != gateway:
                    kernel.add_route(link.index, Route(ip_network(server), gateway), append=True)
        for destination, router, metric in options.routes:
            family = socket.AF_INET if router.version == 4 else socket.AF_INET6
            try:
                way = {"dst": str(destination), "gateway": str(router), "oif": link.index, "priority": metric}
                ip.route("add", family=family, **way)
            except OSError as error:
                raise NetavarkError(f"--route {destination},{router}: {error.strerror}") from error


def _add_default_route(kernel: Rtnetlink, index: int, gateway: IPv4Address | IPv6Address, metric: int) -> None:
    """Use the first free metric, so that this route takes over when an earlier network is disconnected.

    With equal metrics IPv6 would spread the traffic over both networks.
    """
    for priority in range(metric or _KERNEL_METRICS[gateway.version], MAX_METRIC + 1):
        if kernel.add_route(index, Route(EVERYWHERE[gateway.version], gateway, priority=priority)):
            return


def _call_cni(command: str, namespace: str, request: Document, options: Options) -> str:
    """Call the CNI plugin; returns its output. Raises NetavarkError, OSError."""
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
    done = subprocess.run(
        ["weave-net"],
        executable=CNI_SHIM,
        env={**os.environ, **variables},
        input=json.dumps(configuration),
        capture_output=True,
        encoding="utf-8",
        errors="backslashreplace",
        timeout=_LIMIT_S,
        check=False,
    )
    if done.returncode:
        try:
            document = json.loads(done.stdout)
        except ValueError:
            raise NetavarkError(done.stderr.strip() or f"the CNI plugin ended with {done.returncode}") from None
        raise NetavarkError(" ".join(filter(None, (document.get("msg"), document.get("details")))))
    return done.stdout


def install(directory: Path) -> Path:
    """Write the program that netavark calls, under the driver's name. Raises OSError."""
    directory.mkdir(parents=True, exist_ok=True)
    program = directory / "weave"
    script = f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -P -m weave_py.cli.netavark "$@"\n'
    write_atomically(program, os.fsencode(script), 0o755)
    return program


def setup_podman(arguments: list[str]) -> int:
    """`weave setup-podman`. Raises CliError."""
    if arguments:
        raise UsageError("")
    try:
        program = install(PLUGINS)
    except OSError as error:
        raise CliError(f"unable to write {PLUGINS}/weave: {error.strerror}") from error
    print(f"wrote {program}; make a network: podman network create -d weave weave", file=sys.stderr)
    warn_without_forwarding()
    return 0


def main(words: list[str]) -> int:
    """Answer one call of netavark on standard output, errors included. Returns the exit code."""
    try:
        match words:
            case ["info"]:
                print(json.dumps({"version": __version__, "api_version": _API}))
            case ["create"]:
                print(json.dumps(create(json.load(sys.stdin.buffer))))
            case ["setup", namespace]:
                print(json.dumps(setup(namespace, json.load(sys.stdin.buffer))))
            case ["teardown", namespace]:
                teardown(namespace, json.load(sys.stdin.buffer))
            case _:
                raise NetavarkError("podman calls this program: create, setup NAMESPACE, teardown NAMESPACE or info")
    except (NetavarkError, CliError, OSError, ValueError, KeyError, subprocess.TimeoutExpired) as error:
        print(json.dumps({"error": str(error)}))
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
