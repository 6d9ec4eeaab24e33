"""Lists the containers on the bridge: finds, for each port, the network namespace at its other end.

No list of our own is needed, and containers are found that an earlier router or Weave Net 2.8 attached. A container is
identified by the first that exists: the pod in the port's alias, the id that a runtime gave it (in the control group of
its processes), the name of its namespace, the number of its namespace. Source: rtnetlink(7), cgroups(7).
"""

import os
import re
import threading
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from linux import netns
from linux.errors import HostError
from linux.netlink.links import addresses, by_index, by_name, links, namespace_number
from linux.netlink.rtnetlink import Link, Rtnetlink
from weave_py.host.containers.pod_port import pod_port

EXPOSED = "weave:expose"
# The prefix of port names, ours and Weave Net's.
_PORT = "vethwepl"
_NETNS_DIRECTORY = Path("/run/netns")
_CONTAINER = re.compile(r"(?:^|[/:-])([0-9a-f]{64})(?:\.scope)?(?:/|$)")
_MADE_BY_RUNTIME = re.compile(r"cni-[0-9a-f-]{36}|[0-9a-f]{12,64}")


class Attached(NamedTuple):
    """A container on the bridge, or this host itself (then `port` is the bridge).

    `namespace`: a path to it, `pid`: a process in it if one is visible; cidrs are `ip/prefix`. Path and MAC address are
    empty for a pod whose namespace is not visible. `bridged`: the interface is a port of a bridge in the container.
    """

    ident: str
    port: str
    namespace: str
    pid: int | None
    interface: str
    mac: str
    cidrs: tuple[str, ...]
    bridged: bool = False


@dataclass(slots=True)
class _Place:
    """A network namespace: a path to it, its number, its name if it has one, and its processes."""

    path: str
    number: int
    name: str = ""
    pids: list[int] = field(default_factory=list)


def scan(bridge: str, proc: str = "/proc") -> list[Attached]:
    """This host first, if it has the bridge, then the containers by name of the port.

    Takes milliseconds for 100 processes.

    `proc`: where the host's processes are visible. A namespace is found if it has a name or a visible process.
    """
    link = by_name(bridge)
    found = _with_pods(bridge, containers(bridge, proc))
    if link is None:
        return found
    ours = Attached(EXPOSED, bridge, f"{proc}/self/ns/net", None, bridge, link.mac, tuple(addresses(link.index)))
    return [ours, *found]


def is_container_port(link: Link) -> bool:
    """Whether a link was made for a container, whatever bridge it is on."""
    return link.kind == "veth" and link.name.startswith(_PORT) and link.peer_namespace is not None


def _ports(bridge: str) -> list[Link]:
    """Ports of the bridge, and ports removed from it whose containers still exist."""
    found = links()
    master = next((link.index for link in found if link.name == bridge), None)
    return [
        link
        for link in found
        if (link.master is not None and link.master == master) or (link.master is None and is_container_port(link))
    ]


def _with_pods(bridge: str, found: list[Attached]) -> list[Attached]:
    """Add pods whose namespace is not visible from here, from their ports' aliases."""
    known = {one.port for one in found}
    for port in _ports(bridge):
        who = pod_port(port.alias)
        if who is not None and port.name not in known:
            found.append(Attached(who.ident, port.name, "", None, who.interface, "", (who.cidr,)))
    return sorted(found, key=lambda one: one.port)


def containers(bridge: str, proc: str = "/proc", behind: Callable[[Link], bool] = lambda port: True) -> list[Attached]:
    """The containers on the bridge, by name of the port; only those behind certain ports, if `behind` chooses some."""
    wanted: dict[int, list[Link]] = {}
    for port in _ports(bridge):
        if port.peer_namespace is not None and behind(port):
            wanted.setdefault(port.peer_namespace, []).append(port)
    found: list[Attached] = []
    for place in _places(proc) if wanted else ():
        # The process may have ended, and its namespace with it.
        try:
            found += _look(place, wanted, proc)
        except (HostError, OSError):
            continue
    return sorted(found, key=lambda one: one.port)


def unseen(bridge: str, found: Iterable[Attached]) -> list[str]:
    """Ports of the bridge for whose namespace no container was found."""
    known = {one.port for one in found}
    return [port.name for port in _ports(bridge) if port.peer_namespace is not None and port.name not in known]


def disable_hairpin(found: Iterable[Attached]) -> None:
    """Turn hairpin mode off for containers that have bridged their interface. Raises OSError.

    Their own floods would return, and their bridge would learn the senders' MAC addresses on the wrong port. Pods keep
    the mode of their CNI configuration: they need it for services.
    """
    ports = [one.port for one in found if one.bridged]
    if ports:
        with Rtnetlink() as host:
            for port in map(host.link, ports):
                if port is not None and port.master is not None and pod_port(port.alias) is None:
                    host.set_hairpin(port.index, False)


def ident_of(target: str, proc: str = "/proc") -> str:
    """The router's identifier of a container, given as for `attach`. Raises HostError."""
    return _ident(_place_of(target, proc), proc)


def identifiers(proc: str = "/proc") -> dict[str, set[str]]:
    """All that `ident_of` may have returned for each existing network namespace, by its path; ours included.

    Reads the control group of every process in other namespaces, so it is slower than `scan`.
    """
    found = {f"{proc}/self/ns/net": {f"netns:{_number('/proc/thread-self/ns/net')}"}}
    for place in _places(proc):
        names = {place.name, f"netns:{place.number}", *(_runtime_id(pid, proc) for pid in place.pids)}
        found[place.path] = names - {""}
    return found


def pids_of(target: str, proc: str = "/proc") -> list[int]:
    """The visible processes in a container's network namespace. Raises HostError."""
    return _place_of(target, proc).pids


def _place_of(target: str, proc: str) -> _Place:
    with netns.opened(target) as container:
        number = os.fstat(container.descriptor).st_ino
    return next((one for one in _places(proc) if one.number == number), _Place(target, number))


def _look(place: _Place, wanted: dict[int, list[Link]], proc: str) -> list[Attached]:
    """The containers behind the wanted ports in one namespace; these ports are removed from `wanted`."""
    with Path(place.path).open("rb") as namespace:
        number = namespace_number(namespace.fileno())
        if number is None or number not in wanted:
            return []
        mine = wanted.pop(number)
        ends = netns.inside(namespace.fileno(), lambda: [end for port in mine for end in _ends(port)])
    ident, pid = _ident(place, proc), min(place.pids, default=None)
    found = []
    for port, link, cidrs, bridged in ends:
        who = pod_port(port.alias)
        name = ident if who is None else who.ident
        found.append(Attached(name, port.name, place.path, pid, link.name, link.mac, tuple(cidrs), bridged))
    return found


def _ends(port: Link) -> Iterator[tuple[Link, Link, list[str], bool]]:
    """In the container: find the other end of a port."""
    link = by_index(port.peer) if port.peer is not None else None
    if link is not None:
        master = None if link.master is None else by_index(link.master)
        yield port, link, addresses(link.index), master is not None and master.kind in ("bridge", "openvswitch")


def _runtime_id(pid: int, proc: str) -> str:
    """The container id in a process's control group; empty if there is none."""
    try:
        found = _CONTAINER.search(Path(proc, str(pid), "cgroup").read_text(encoding="utf-8", errors="replace"))
    except OSError:
        return ""
    return found[1] if found else ""


def _ident(place: _Place, proc: str) -> str:
    for pid in sorted(place.pids):
        if found := _runtime_id(pid, proc):
            return found
    # Names made up by a runtime say no more than the number and are not stable.
    named = place.name and not _MADE_BY_RUNTIME.fullmatch(place.name)
    return place.name if named else f"netns:{place.number}"


def _places(proc: str) -> list[_Place]:
    """Every network namespace but our own, those with names first."""
    own = _number(f"/proc/self/task/{threading.get_native_id()}/ns/net")
    found: dict[int, _Place] = {}
    for named in sorted(_NETNS_DIRECTORY.iterdir()) if _NETNS_DIRECTORY.is_dir() else []:
        number = _number(str(named))
        if number is not None and number != own:
            name = os.fsencode(named.name).decode(errors="backslashreplace")
            found.setdefault(number, _Place(str(named), number, name))
    for pid in sorted(int(name) for name in os.listdir(proc) if name.isdecimal()):
        path = f"{proc}/{pid}/ns/net"
        number = _number(path)
        if number is not None and number != own:
            found.setdefault(number, _Place(path, number)).pids.append(pid)
    return list(found.values())


def _number(path: str) -> int | None:
    try:
        return os.stat(path).st_ino
    except OSError:
        return None
