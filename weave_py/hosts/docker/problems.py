"""Checks of Docker: its network plugin and networks, the order of systemd units, overlapping pools, live-restore."""

import asyncio
import json
from collections.abc import Iterator, Mapping, Sequence
from ipaddress import IPv4Network, ip_network
from pathlib import Path
from typing import TYPE_CHECKING, Any

from linux.errors import HostError
from linux.netlink.links import link_exists, list_bridge_ports
from weave_py.hosts.docker.engine import Engine, EngineError
from weave_py.router.bridge.ports.owners import Owner, classify_port
from weave_py.shared.runtime.check import Check, CheckedHost
from weave_py.shared.runtime.finding import Finding, Severity
from weave_py.shared.runtime.hooks import LIST_CHECKS, LIST_NOTES
from weave_py.shared.runtime.problems import ProblemType

if TYPE_CHECKING:
    from weave_py.shared.runtime.report_types import PluginReport

_ENGINE = ("usr/bin/dockerd", "usr/sbin/dockerd", "usr/local/bin/dockerd")
_BRIDGE = "docker0"
_SETTINGS = "etc/docker/daemon.json"
_UNIT_DIRECTORIES = ("etc/systemd/system", "usr/lib/systemd/system", "lib/systemd/system")
_SERVICE, _SOCKET = "weave.service", "weave-docker.socket"
# From this release on, the engine names the container for which it requests an address.
_NAMING_RELEASE = 29

DOCKER_PLUGIN_OFF = ProblemType(
    "docker-plugin-off",
    "docker",
    Severity.WARNING,
    "Docker is installed, and this router does not serve its network plugin",
    "start the router with --plugin if containers use 'docker run --network weave'",
)
DOCKER_NETWORK_REFUSED = ProblemType(
    "docker-network-refused",
    "docker",
    Severity.WARNING,
    "the router cannot create Docker's network weave: {error}",
    "correct what the engine reports; the router tries again twice a minute",
    line="unable to create Docker's network weave: {error}",
)
DOCKER_NETWORK_WITHOUT_IPV6 = ProblemType(
    "docker-network-without-ipv6",
    "docker",
    Severity.WARNING,
    "Docker's network weave has no IPv6: it was created before the router knew the prefix",
    "remove its containers, then: docker network rm weave; the router creates it again with IPv6",
)
DOCKER_NETWORK_OUTSIDE_RANGE = ProblemType(
    "docker-network-outside-range",
    "docker",
    Severity.WARNING,
    "Docker's network weave is outside --ipalloc-range, so containers without --ip do not start on it",
    "remove its containers, then: docker network rm weave; the router creates it again with the default subnet",
)
DOCKER_OTHER_DRIVER = ProblemType(
    "docker-other-driver",
    "docker",
    Severity.WARNING,
    "Docker's network {subject} has the mesh's IPAM driver and another network driver: a router that starts while"
    " the engine does not answer frees its containers' addresses",
    "create it again with -d weavemesh, or without --ipam-driver",
)
DOCKER_UNIT_ORDER = ProblemType(
    "docker-unit-order",
    "docker",
    Severity.WARNING,
    "{service} starts after Docker, which then cannot restart containers of the mesh",
    f"install weave.service and {_SOCKET} of this release, then: "
    f"systemctl stop weave && systemctl enable --now {_SOCKET} weave",
)
DOCKER_POOL_OVERLAP = ProblemType(
    "docker-pool-overlap",
    "docker",
    Severity.WARNING,
    f"Docker creates networks from {{subject}} ({{name}} in /{_SETTINGS}), which overlaps the mesh's {{mesh_range}}",
    "configure other networks there, and restart Docker; the mesh's range is --ipalloc-range {mesh_range}",
)


def find_plugin_problems(host: CheckedHost) -> Iterator[Finding]:
    """Report an engine whose containers cannot use `--network weave`.

    An installed package alone is not a problem: Docker's bridge shows that an engine has run in this network namespace.
    """
    if "Plugin" not in host.sections and any((host.files / path).exists() for path in _ENGINE) and link_exists(_BRIDGE):
        yield DOCKER_PLUGIN_OFF.describe()
    if "Plugin" in host.sections:
        yield from _check_plugin_networks(host.sections["Plugin"])


def _check_plugin_networks(section: PluginReport) -> Iterator[Finding]:
    if refusal := section.get("NetworkRefusal"):
        yield DOCKER_NETWORK_REFUSED.describe(error=refusal)
    if section.get("NetworkLacksIPv6"):
        yield DOCKER_NETWORK_WITHOUT_IPV6.describe()
    if section.get("NetworkOutsideRange"):
        yield DOCKER_NETWORK_OUTSIDE_RANGE.describe()
    for name in section.get("NetworksOfOtherDrivers") or ():
        yield DOCKER_OTHER_DRIVER.describe(name)


def find_wrong_unit_order(host: CheckedHost) -> Iterator[Finding]:
    """Report systemd units that start the engine before the plugin's sockets exist.

    After a reboot, the engine would then fail to start the mesh's containers.
    """
    directories = [host.files / name for name in _UNIT_DIRECTORIES]
    service = next((directory / _SERVICE for directory in directories if (directory / _SERVICE).is_file()), None)
    has_socket = any((directory / _SOCKET).is_file() for directory in directories)
    if "Plugin" not in host.sections or service is None or has_socket:
        return
    text = service.read_text(encoding="utf-8", errors="backslashreplace")
    if any(
        "docker.service" in line.partition("=")[2].split() for line in text.splitlines() if line.startswith("After=")
    ):
        yield DOCKER_UNIT_ORDER.describe(service=service)


def find_overlapping_pools(host: CheckedHost) -> Iterator[Finding]:
    """Report address pools in Docker's settings that overlap the mesh's range."""
    ipam = host.sections.get("IPAM")
    if not ipam:
        return
    mesh_range = IPv4Network(ipam["Range"])
    for name, pool in _read_pools(host.files / _SETTINGS):
        if pool.overlaps(mesh_range):
            yield DOCKER_POOL_OVERLAP.describe(str(pool), name=name, mesh_range=mesh_range)


@LIST_NOTES.register
def list_notes(host: CheckedHost) -> Mapping[str, Sequence[str]]:
    try:
        return {"Docker": list(_describe_live_restore(host))} if host.verbose and host.root and host.report else {}
    except HostError as error:
        return {"Docker": [str(error)]}


def _describe_live_restore(host: CheckedHost) -> Iterator[str]:
    """Report an engine whose restart may change the addresses of the mesh's containers. Their names follow them."""
    section = host.sections.get("Plugin")
    path = section["EngineSocket"] if section and section.get("EngineAnswers") else ""
    if not path or not any(classify_port(port.name) is Owner.DOCKER for port in list_bridge_ports(host.bridge)):
        return
    info = asyncio.run(_query_engine(path))
    version = str(info.get("ServerVersion"))
    release = version.partition(".")[0]
    # An engine refuses live-restore in a Swarm.
    in_swarm = (info.get("Swarm") or {}).get("LocalNodeState") == "active"
    if release.isdecimal() and int(release) < _NAMING_RELEASE and not (info.get("LiveRestoreEnabled") or in_swarm):
        yield (
            f"when Docker {version} restarts, containers may get other addresses; "
            f'"live-restore": true in /{_SETTINGS} avoids this'
        )


async def _query_engine(path: str) -> Mapping[str, Any]:
    engine = Engine(path)
    try:
        await engine.connect()
        return await engine.fetch_info()
    except EngineError as error:
        raise HostError(str(error)) from error


def _read_pools(path: Path) -> Iterator[tuple[str, IPv4Network]]:
    """The IPv4 networks in the engine's settings. Invalid ones are skipped, since the engine refuses them itself."""
    try:
        settings: Any = json.loads(path.read_bytes())
    except OSError, ValueError:
        return
    if not isinstance(settings, Mapping):
        return
    pools = settings.get("default-address-pools")
    bases = [("default-address-pools", pool.get("base")) for pool in pools or () if isinstance(pool, Mapping)]
    for name, text in [("bip", settings.get("bip")), *bases]:
        try:
            network = ip_network(str(text), strict=False)
        except ValueError:
            continue
        if isinstance(network, IPv4Network):
            yield name, network


@LIST_CHECKS.register
def list_checks() -> tuple[Check, ...]:
    return (
        Check("docker", find_plugin_problems, router=True),
        Check("docker", find_wrong_unit_order, router=True),
        Check("docker", find_overlapping_pools, router=True),
    )
