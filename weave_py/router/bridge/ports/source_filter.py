"""Gives the containers of `weave attach` and of Docker's plugin the pods' anti-spoofing filter. All calls block.

CAP_NET_RAW, which containers have by default, suffices to take another's address by a gratuitous ARP. Configuring an
address takes CAP_NET_ADMIN. So the filter of a container without that capability permits whatever is configured in its
namespace. A container with it may route or bridge for others, and is not filtered.

The filter also keeps the allocated addresses until they are detached, since a runtime such as gVisor takes them off the
interface and uses them in a stack of its own.

Source: capabilities(7), proc_pid_stat(5), ioctl_ns(2).
"""

import contextlib
import errno
import fcntl
import os
import re
from collections.abc import Collection, Iterable
from ipaddress import ip_address, ip_network
from pathlib import Path

from fastdp import anti_spoofing
from fastdp.anti_spoofing import PortFilter, SourceOrigin
from linux.netlink.rtnetlink import Link, Rtnetlink
from weave_py.router.bridge.ports.discovery import NamespaceEntry, list_namespaces, map_container_ids, read_start_time
from weave_py.router.bridge.ports.docker_port import parse_docker_alias

_CAP_NET_ADMIN = 1 << 12
_BOUNDING_SET = re.compile(rb"^CapBnd:\s*(\w+)$", re.MULTILINE)
# The index of `flags` in /proc/PID/stat after the command's name, and the flag of a process that has not called exec.
_FLAGS, _PF_FORKNOEXEC = 6, 0x40
_NS_GET_USERNS = 0xB701
# The filter's map has room for 1,024.
_MAX_ADDRESSES = 1000


def find_namespaces(host: Rtnetlink, nsids: Collection[int | None], proc: str) -> dict[int | None, NamespaceEntry]:
    """Return those of these namespaces that have a visible process. Raises OSError."""
    found: dict[int | None, NamespaceEntry] = {}
    for namespace in list_namespaces(proc):
        # The process may have exited.
        with contextlib.suppress(OSError), Path(namespace.path).open("rb") as file:
            if namespace.pids and (nsid := host.get_nsid(file.fileno())) is not None and nsid in nsids:
                found[nsid] = namespace
    return found


def has_net_admin(namespace: NamespaceEntry, proc: str) -> bool | None:
    """Return whether a container in the namespace can get CAP_NET_ADMIN over it; None if that is not known yet.

    Only each container's oldest process counts, since an operator's `nsenter` has all capabilities.
    """
    starts = {pid: start for pid in namespace.pids if (start := read_start_time(pid, proc)) is not None}
    if not starts:
        return None
    oldest = {min(starts, key=starts.__getitem__), *map_container_ids(starts, proc).values()}
    verdicts = {_has_net_admin(Path(proc, str(pid))) for pid in oldest}
    return True if True in verdicts else None if None in verdicts else False


def _has_net_admin(process: Path) -> bool | None:
    try:
        # This comes first: a runtime drops its own capabilities shortly before it executes the container's program.
        is_starting = int((process / "stat").read_bytes().rpartition(b")")[2].split()[_FLAGS]) & _PF_FORKNOEXEC
        if not int(_BOUNDING_SET.findall((process / "status").read_bytes())[-1], 16) & _CAP_NET_ADMIN:
            return False
        # Anybody gets all capabilities in a new user namespace, but not over an existing network.
        with (process / "ns/net").open("rb") as network, os.fdopen(fcntl.ioctl(network, _NS_GET_USERNS), "rb") as owner:
            privileged = (os.fstat(owner.fileno()).st_ino, os.stat("/proc/self/ns/user").st_ino)
        if (process / "ns/user").stat().st_ino not in privileged:
            return False
    except OSError, IndexError:
        return None
    return None if is_starting else True


def attach_filter(host: Rtnetlink, port: Link) -> PortFilter | None:
    """Attach a filter to the port of a container, without interrupting its traffic. Raises OSError.

    Return None if the interface has no address, since those that the container uses are then unknown.
    """
    mac, addresses = _read_sources(host, port)
    configured = (entry.cidr.ip for entry in host.dump_addresses(port.peer or 0, port.peer_nsid))
    allocated = [address for address in configured if not address.is_link_local][:_MAX_ADDRESSES]
    if not allocated:
        return None
    # The runtime may have taken only the IPv4 address.
    if (endpoint := parse_docker_alias(port.alias)) and endpoint.address:
        allocated.append(ip_address(endpoint.address))
    port_filter = anti_spoofing.attach_filter(port.index, mac, list(dict.fromkeys((*allocated, *addresses))))
    port_filter.set_allocated(allocated)
    return port_filter


def ensure_filter(index: int) -> None:
    """Give a port a filter, in which an exemption can be stored for the container's later programs."""
    # A kernel that refuses the program filters nothing.
    with contextlib.suppress(OSError), Rtnetlink() as host:
        port = host.get_link_by_index(index)
        if port_filter := anti_spoofing.find_filter(index) or (port and attach_filter(host, port)):
            port_filter.close()


def set_allocated(port: int, addresses: Iterable[anti_spoofing.Address], *, is_allocated: bool) -> None:
    """Update a port's filter, if it has one, for addresses that are attached or detached. Raises OSError."""
    if (port_filter := anti_spoofing.find_filter(port)) is not None:
        with contextlib.closing(port_filter):
            port_filter.set_allocated(addresses, is_allocated=is_allocated)


def permit_configured(host: Rtnetlink, port: Link, port_filter: PortFilter) -> None:
    """Permit exactly the sources that the container has now, besides the allocated ones. Raises OSError."""
    mac, addresses = _read_sources(host, port)
    port_filter.permit(SourceOrigin.OWN, [mac, *map(ip_network, addresses)])
    state = port_filter.read()
    kept = tuple(address for address in state.addresses if address in addresses or address.is_link_local)
    if (mac, kept) != (state.mac, state.addresses):
        port_filter.write(state._replace(mac=mac, addresses=kept))


def follow_addresses(host: Rtnetlink, port: Link, *, protects: bool) -> None:
    """Update a port's filter after its addresses have changed. Raises OSError.

    With `protects`, a port that has none gets one if its container lacks CAP_NET_ADMIN.
    """
    if (port_filter := anti_spoofing.find_filter(port.index)) is not None:
        with contextlib.closing(port_filter):
            permit_configured(host, port, port_filter)
    elif protects:
        for namespace in find_namespaces(host, [port.peer_nsid], "/proc").values():
            # The router tries again, and reports a kernel that refuses the program.
            with contextlib.suppress(OSError):
                if has_net_admin(namespace, "/proc") is False and (port_filter := attach_filter(host, port)):
                    port_filter.close()


def _read_sources(host: Rtnetlink, port: Link) -> tuple[bytes, list[anti_spoofing.Address]]:
    """Return the container's MAC address and all its IP addresses, since Linux may send from any through any link."""
    link = (
        None if port.peer is None or port.peer_nsid is None else host.get_link_in_namespace(port.peer, port.peer_nsid)
    )
    if link is None:
        raise OSError(errno.ENODEV, f"{port.name} leads to no container")
    # The filter finds the first addresses fastest.
    entries = sorted(host.dump_addresses(0, port.peer_nsid), key=lambda entry: entry.ifindex != link.index)
    addresses = [entry.cidr.ip for entry in entries if not entry.cidr.ip.is_loopback]
    return bytes.fromhex(link.mac.replace(":", "")), addresses[:_MAX_ADDRESSES]
