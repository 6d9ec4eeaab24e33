"""Discovers the containers on the bridge, by finding the network namespace at the other end of each port.

`weave ps` uses this, since it needs no router, and so does the import of a port that has no record. A container is
identified by the first of these that exists: the pod in the port's alias, the ID that a runtime gave it (in the cgroup
of its oldest process), the name of its namespace, the inode of its namespace. Source: rtnetlink(7), cgroups(7),
proc_pid_stat(5).
"""

import contextlib
import math
import os
import re
import socket
import threading
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from linux import netns
from linux.errors import HostError, as_host_error
from linux.netlink.links import get_link, get_nsid, list_addresses, list_links
from linux.netlink.rtnetlink import Link, Rtnetlink
from weave_py.router.bridge.ports.docker_port import DockerPort, parse_docker_alias
from weave_py.router.bridge.ports.owners import DOCKER_PORT_PREFIX, PORT_PREFIX, Owner, classify_port
from weave_py.router.bridge.ports.owners import EXPOSED as EXPOSED
from weave_py.router.bridge.ports.pod_port import PodPort, extract_container_id, parse_pod_alias, parse_pod_name

# The names of containers' ports, both ours and Weave Net's. Docker's plugin uses the second form.
_PORT_NAME = re.compile(rf"{PORT_PREFIX}.*|{DOCKER_PORT_PREFIX}[0-9a-f]{{5,9}}")
NETNS_DIRECTORY = Path("/run/netns")
# The identifier of a namespace without a name or a runtime's ID is this, followed by its inode.
INODE_PREFIX = "netns:"
# The inode and the mount point of a network namespace in proc_pid_mountinfo(5), and an escaped byte of that path.
_NETNS_MOUNT = re.compile(rb"^\S+ \S+ \S+ net:\[(\d+)\] (\S+)", re.MULTILINE)
_OCTAL_ESCAPE = re.compile(rb"\\([0-7]{3})")
_CGROUP_ID = re.compile(r"(?:^|[/:-])([0-9a-f]{64})(?:\.scope)?(?=/|$)", re.MULTILINE)
# With the cgroup manager cgroupfs, podman's containers are below a cgroup with the ID of their pod.
_PODMAN_PARENT = "/libpod_parent/"
_GENERATED_NAME = re.compile(r"cni-[0-9a-f-]{36}|[0-9a-f]{12,64}")
# The index of `starttime`, the 22nd field of /proc/PID/stat, counted from the field after the command's name.
_START_TIME = 19


class AttachedContainer(NamedTuple):
    """A container on the bridge, or this host itself."""

    ident: str
    port: str  # for this host, the bridge
    # A path. It and the MAC address are empty for a pod whose namespace is not visible.
    namespace: str
    pid: int | None  # a visible process in the namespace
    interface: str
    mac: str
    cidrs: tuple[str, ...]  # as `ip/prefix`
    pod: str = ""  # the NAMESPACE/NAME of a Kubernetes pod
    # If the interface is a port of a bridge inside the container, the addresses of that bridge.
    bridge_cidrs: tuple[str, ...] = ()
    has_pod_alias: bool = False

    @property
    def container_id(self) -> str:
        """An ID that all interfaces of a container share, whereas CNI gives each further one its own `ident`."""
        return extract_container_id(self.ident) if self.has_pod_alias else self.ident

    @property
    def owner(self) -> Owner:
        """The party that has created this interface."""
        if self.ident == EXPOSED:
            return Owner.HOST
        return classify_port(self.port, self.interface, has_pod_alias=self.has_pod_alias)


@dataclass(slots=True, eq=False, repr=False)
class NamespaceEntry:
    """A network namespace: a path to it, its inode, its name if it has one, and its processes."""

    path: str
    inode: int
    name: str = ""
    pids: list[int] = field(default_factory=list)


def scan_bridge(bridge: str, proc: str = "/proc", omitted: Collection[str] = ()) -> list[AttachedContainer]:
    """Return this host, if it has the bridge, then the containers by port name. Takes milliseconds for 100 processes.

    `proc` is where the host's processes are visible. A namespace is found by its name, mount point or process.
    `omitted` are identifiers to leave out, which saves entering their namespaces.
    """
    link = get_link(bridge)
    found = _add_invisible_pods(bridge, list_containers(bridge, proc, omitted=omitted))
    attached = [container for container in found if container.ident not in omitted]
    if link is None or EXPOSED in omitted:
        return attached
    host = AttachedContainer(
        EXPOSED, bridge, f"{proc}/self/ns/net", None, bridge, link.mac, tuple(list_addresses(link.index))
    )
    return [host, *attached]


def list_endpoints() -> list[DockerPort | PodPort]:
    """Return the endpoints of Docker and CNI that have a port, even if their interface is in no container yet."""
    parsed = (parse_docker_alias(link.alias) or parse_pod_alias(link.alias) for link in list_links())
    return [endpoint for endpoint in parsed if endpoint is not None]


def is_container_port(link: Link) -> bool:
    """Return whether a link was created for a container, whichever bridge it is on."""
    return link.kind == "veth" and bool(_PORT_NAME.fullmatch(link.name)) and link.peer_nsid is not None


def _list_ports(bridge: str) -> list[Link]:
    """Return the ports of the bridge, and containers' ports that were taken off it."""
    all_links = list_links()
    master = next((link.index for link in all_links if link.name == bridge), -1)
    return [link for link in all_links if link.master == master or (link.master is None and is_container_port(link))]


def _add_invisible_pods(bridge: str, attached: list[AttachedContainer]) -> list[AttachedContainer]:
    """Add the pods whose namespace is not visible from here, from the aliases of their ports."""
    discovered = {container.port for container in attached}
    for port in _list_ports(bridge):
        pod = parse_pod_alias(port.alias)
        if pod is not None and port.name not in discovered:
            container = AttachedContainer(pod.ident, port.name, "", None, pod.interface, "", (pod.cidr,))
            attached.append(container._replace(pod=parse_pod_name(port.altnames), has_pod_alias=True))
    return sorted(attached, key=lambda container: container.port)


def list_containers(
    bridge: str,
    proc: str = "/proc",
    port_filter: Callable[[Link], bool] = lambda port: True,
    omitted: Collection[str] = (),
) -> list[AttachedContainer]:
    """Return the containers on the bridge, ordered by port name. `port_filter` selects the ports to examine."""
    ports_by_nsid: dict[int, list[Link]] = {}
    for port in _list_ports(bridge):
        if port.peer_nsid is not None and port_filter(port):
            ports_by_nsid.setdefault(port.peer_nsid, []).append(port)

    def iter_namespaces() -> Iterator[NamespaceEntry]:
        yield from list_namespaces(proc)
        # The scan removes the ports that it has found, so most hosts need not read their mounts.
        remaining = (port for ports in ports_by_nsid.values() for port in ports)
        if any(port.name.startswith(PORT_PREFIX) and not parse_pod_alias(port.alias) for port in remaining):
            yield from list_mounted_namespaces()

    attached: list[AttachedContainer] = []
    for namespace in iter_namespaces() if ports_by_nsid else ():
        # The process may have exited, and its namespace may be gone with it.
        with contextlib.suppress(HostError, OSError):
            attached += _scan_namespace(namespace, ports_by_nsid, proc, omitted)
    return sorted(attached, key=lambda container: container.port)


def list_undiscovered_ports(bridge: str, attached: Iterable[AttachedContainer]) -> list[str]:
    """Return the ports that lead to a namespace for which no container was discovered."""
    known = {container.port for container in attached}
    return [port.name for port in _list_ports(bridge) if port.peer_nsid is not None and port.name not in known]


def list_gateway_users(bridge: str, addresses: Collection[str]) -> list[AttachedContainer]:
    """Return the containers of the CNI plugin that route through one of these IP addresses, or may do so.

    The plugin has added those routes and exposed the host for them. Other containers' routes are the user's own.
    """
    pods = (container for container in scan_bridge(bridge) if container.owner is Owner.CNI)
    return [pod for pod in pods if not pod.namespace or not _list_gateways(pod.namespace).isdisjoint(addresses)]


def _list_gateways(path: str) -> set[str]:
    """Return the gateways of all routes in a namespace; none if it has ended."""

    def list_inside() -> set[str]:
        with Rtnetlink() as guest:
            tables = (guest.list_routes(family, all_tables=True) for family in (socket.AF_INET, socket.AF_INET6))
            return {str(entry.route.gateway) for entries in tables for entry in entries if entry.route.gateway}

    with (
        as_host_error(f"unable to read the routes of {path}"),
        contextlib.suppress(FileNotFoundError),
        Path(path).open("rb") as file,
    ):
        return netns.run_in_namespace(file.fileno(), list_inside)
    return set()


def identify_target(target: str) -> str:
    """Return the router's identifier for a container, which is given as for `attach`. Raises HostError."""
    return identify_namespace(find_namespace(target), "/proc")


def map_container_ids(pids: Iterable[int], proc: str) -> dict[str, int]:
    """Return each runtime's ID in the cgroups of these processes, with its oldest process."""
    youngest_first = reversed(_sort_by_age(pids, proc))
    return {ident: pid for pid in youngest_first for ident in _CGROUP_ID.findall(_read_cgroups(pid, proc))}


def list_pids(target: str) -> list[int]:
    """Return the visible processes in a container's network namespace, oldest first. Raises HostError."""
    return _sort_by_age(find_namespace(target).pids, "/proc")


def find_namespace(target: str) -> NamespaceEntry:
    """Return the namespace of a container that is given as for `attach`. Raises HostError."""
    with netns.open_namespace(target) as container:
        inode = os.fstat(container.descriptor).st_ino
    return next((entry for entry in list_namespaces("/proc") if entry.inode == inode), NamespaceEntry(target, inode))


def _scan_namespace(
    namespace: NamespaceEntry, ports_by_nsid: dict[int, list[Link]], proc: str, omitted: Collection[str]
) -> list[AttachedContainer]:
    """Return the containers in one namespace, and remove their ports from `ports_by_nsid`."""
    with Path(namespace.path).open("rb") as file:
        nsid = get_nsid(file.fileno())
        if nsid is None or nsid not in ports_by_nsid:
            return []
        ports = ports_by_nsid.pop(nsid)
        pods = [parse_pod_alias(port.alias) for port in ports]
        ident = "" if all(pods) else identify_namespace(namespace, proc)
        ports = [port for port, pod in zip(ports, pods, strict=True) if (pod.ident if pod else ident) not in omitted]
        if not ports:
            return []
        peers = netns.run_in_namespace(file.fileno(), lambda: list(_read_veth_peers(ports)))
    pid = min(namespace.pids, default=None)
    attached = []
    for port, link, cidrs, bridge_cidrs in peers:
        pod = parse_pod_alias(port.alias)
        name = ident if pod is None else pod.ident
        container = AttachedContainer(name, port.name, namespace.path, pid, link.name, link.mac, tuple(cidrs))
        if bridge_cidrs is not None:
            container = container._replace(bridge_cidrs=tuple(bridge_cidrs))
        attached.append(container._replace(pod=parse_pod_name(port.altnames), has_pod_alias=pod is not None))
    return attached


def _read_veth_peers(ports: Iterable[Link]) -> Iterator[tuple[Link, Link, list[str], list[str] | None]]:
    """In the container: yield each port with its peer, the peer's addresses, and its bridge's addresses."""
    with Rtnetlink() as guest:
        for port in ports:
            if port.peer is not None and (link := guest.get_link_by_index(port.peer)):
                master = None if link.master is None else guest.get_link_by_index(link.master)
                bridged = master is not None and master.kind in ("bridge", "openvswitch")
                bridge_cidrs = guest.list_addresses(master.index) if master and bridged else None
                yield port, link, guest.list_addresses(link.index), bridge_cidrs


def _read_cgroups(pid: int, proc: str) -> str:
    """Return the lines with a process's cgroups; nothing if it has exited."""
    try:
        return Path(proc, str(pid), "cgroup").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""


def _read_container_id(pid: int, proc: str) -> str:
    """Return the ID of a process's container, or an empty string.

    This host may itself be a container, whose ID is then in the cgroups of all its processes, including the first. Of
    the other IDs the outermost counts, since a container may choose the names of the cgroups below its own.
    """
    cgroups = _read_cgroups(pid, proc)
    idents: list[str] = [ident for ident in _CGROUP_ID.findall(cgroups) if _PODMAN_PARENT + ident not in cgroups]
    of_host = _read_cgroups(1, proc) if idents else ""
    return next((ident for ident in idents if ident not in of_host), "")


def _sort_by_age(pids: Iterable[int], proc: str) -> list[int]:
    """Put the owner of a namespace before the containers that have joined it. PIDs wrap, so they give no order."""
    return sorted(pids, key=lambda pid: read_start_time(pid, proc) or math.inf)


def read_start_time(pid: int, proc: str) -> int | None:
    """Return the start of a process in clock ticks since the boot; None if it cannot be read."""
    try:
        return int(Path(proc, str(pid), "stat").read_bytes().rpartition(b")")[2].split()[_START_TIME])
    except OSError, IndexError:
        return None


def identify_namespace(namespace: NamespaceEntry, proc: str) -> str:
    """Return the current identifier of the container in a namespace."""
    for pid in _sort_by_age(namespace.pids, proc):
        if container_id := _read_container_id(pid, proc):
            return container_id
    # A name that a runtime has generated is no more informative than the inode, and is not stable.
    has_chosen_name = namespace.name and not _GENERATED_NAME.fullmatch(namespace.name)
    return namespace.name if has_chosen_name else f"{INODE_PREFIX}{namespace.inode}"


def list_namespaces(proc: str) -> list[NamespaceEntry]:
    """Return every network namespace but our own, those with names first."""
    own = _read_inode(f"/proc/self/task/{threading.get_native_id()}/ns/net")
    by_inode: dict[int, NamespaceEntry] = {}
    for named in sorted(NETNS_DIRECTORY.iterdir()) if NETNS_DIRECTORY.is_dir() else []:
        inode = _read_inode(str(named))
        if inode is not None and inode != own:
            name = os.fsencode(named.name).decode(errors="backslashreplace")
            by_inode.setdefault(inode, NamespaceEntry(str(named), inode, name))
    for pid in sorted(int(name) for name in os.listdir(proc) if name.isdecimal()):
        path = f"{proc}/{pid}/ns/net"
        inode = _read_inode(path)
        if inode is not None and inode != own:
            by_inode.setdefault(inode, NamespaceEntry(path, inode)).pids.append(pid)
    return list(by_inode.values())


def list_mounted_namespaces() -> Iterator[NamespaceEntry]:
    """Yield the network namespaces that are mounted at any path, except a runtime's: only processes show their ID."""
    for inode, escaped in _NETNS_MOUNT.findall(Path("/proc/thread-self/mountinfo").read_bytes()):
        path = os.fsdecode(_OCTAL_ESCAPE.sub(lambda match: bytes([int(match[1], 8)]), escaped))
        if not _GENERATED_NAME.fullmatch(os.path.basename(path)) and _read_inode(path) == int(inode):
            yield NamespaceEntry(path, int(inode))


def _read_inode(path: str) -> int | None:
    try:
        return os.stat(path).st_ino
    except OSError:
        return None
