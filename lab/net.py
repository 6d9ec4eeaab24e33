"""Builds a cluster on one machine: hosts and containers are network namespaces, connected by one underlay switch.

All objects are created inside namespaces whose names share a prefix, so nothing else on the machine is touched.
`<prefix>-sw` is the underlay's switch, `<prefix>-h1` a host, and `<prefix>-c1` its container.
"""

import ctypes
import os
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import IPv4Network
from pathlib import Path

_COMMAND_TIMEOUT_S = 60
# Parallel tests stay below this. Beyond it, a timeout fails instead of hiding that something hangs.
_MAX_LOAD_FACTOR = 12.0
# The number of this system call is the same on all processors.
_SYS_PIDFD_OPEN = 434
NETNS = Path("/run/netns")
# Runs a command so that the kernel removes its processes, mounts and network namespaces however it ends.
ISOLATE = ("setpriv", "--pdeathsig", "KILL", "unshare", "--mount", "--net", "--pid", "--mount-proc", "--kill-child")


class LabError(Exception):
    """A command of the lab failed. The message contains its error output."""


def open_pidfd(pid: int) -> int:
    """Return a descriptor that is readable once the process has ended. Raises OSError. Source: pidfd_open(2).

    A Python that was built for an old glibc, as those of conda-forge are, lacks `os.pidfd_open`.
    """
    descriptor: int = ctypes.CDLL(None, use_errno=True).syscall(_SYS_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def load_factor() -> float:
    """Return the factor by which timeouts grow under load: the load average per core, from 1 to 12."""
    return min(max(1.0, os.getloadavg()[0] / (os.cpu_count() or 1)), _MAX_LOAD_FACTOR)


def run(*command: str, check: bool = True, timeout: float = _COMMAND_TIMEOUT_S, stdin: str | None = None) -> str:
    """Run a command and return its output. Raises LabError if it fails or times out; the timeout grows with load."""
    timeout *= load_factor()
    try:
        process = subprocess.run(command, capture_output=True, text=True, timeout=timeout, check=False, input=stdin)
    except subprocess.TimeoutExpired as error:
        raise LabError(f"{' '.join(command)}: took more than {timeout:.0f} s") from error
    if check and process.returncode:
        raise LabError(f"{' '.join(command)}: {(process.stderr or process.stdout).strip()}")
    return process.stdout


def inside(namespace: str, *command: str) -> tuple[str, ...]:
    """Wrap `command` so that it runs in a network namespace, with that namespace's /sys."""
    return ("ip", "netns", "exec", namespace, *command)


def run_ip(namespace: str, *lines: str) -> None:
    """Run several commands of `ip` in a network namespace."""
    run("ip", "-n", namespace, "-batch", "-", stdin="".join(f"{line}\n" for line in lines))


@dataclass(frozen=True, slots=True)
class Host:
    """A host of the lab. `address` and `address6` are its underlay addresses, without prefix length."""

    number: int
    namespace: str
    address: str
    address6: str


class Underlay:
    """A switch with hosts on it. `mtu` applies to every underlay link; `subnet` must have room for the hosts."""

    def __init__(self, prefix: str, *, subnet: str = "10.99.0.0/24", mtu: int = 1500) -> None:
        self.prefix = prefix
        self.switch = f"{prefix}-sw"
        self._subnet = IPv4Network(subnet)
        self._mtu = mtu
        self.hosts: dict[int, Host] = {}

    def host(self, number: int) -> Host:
        """Return the host with this number, and create it if needed."""
        if number in self.hosts:
            return self.hosts[number]
        name = f"{self.prefix}-h{number}"
        host = Host(number, name, str(self._subnet[number]), f"fd99::{number:x}")
        if not (NETNS / self.switch).exists():
            run("ip", "netns", "add", self.switch)
            run("ip", "-n", self.switch, "link", "add", "br0", "type", "bridge", "forward_delay", "0")
            run("ip", "-n", self.switch, "link", "set", "br0", "mtu", str(self._mtu), "up")
        if not (NETNS / name).exists():
            self._create_host(host)
        self.hosts[number] = host
        return host

    def _create_host(self, host: Host) -> None:
        name, port, mtu = host.namespace, f"p{host.number}", str(self._mtu)
        run("ip", "netns", "add", name)
        run("ip", "-n", name, "link", "set", "lo", "up")
        peer = ("peer", "name", "eth0", "netns", name, "mtu", mtu)
        run("ip", "-n", self.switch, "link", "add", port, "mtu", mtu, "type", "veth", *peer)
        run("ip", "-n", self.switch, "link", "set", port, "master", "br0", "up")
        run("ip", "-n", name, "addr", "add", f"{host.address}/{self._subnet.prefixlen}", "dev", "eth0")
        run("ip", "-n", name, "addr", "add", f"{host.address6}/64", "dev", "eth0", "nodad")
        run("ip", "-n", name, "link", "set", "eth0", "up")
        run("ip", "-n", name, "route", "add", "default", "via", str(self._subnet[-2]))

    def container(self, number: int) -> str:
        """Return the namespace of container `number`, and create it if needed. It is not attached to anything."""
        name = f"{self.prefix}-c{number}"
        if not (NETNS / name).exists():
            run("ip", "netns", "add", name)
            run("ip", "-n", name, "link", "set", "lo", "up")
        return name

    def add_static_neighbours(self) -> None:
        """Give all hosts each other's MAC addresses as permanent neighbour (ARP) entries.

        The kernel's neighbour table holds 1,024 learned entries for all namespaces, enough for fewer than 40 hosts.
        Permanent entries do not count towards that limit.
        """
        macs = {}
        for host in self.hosts.values():
            listing = run("ip", "-n", host.namespace, "-o", "link", "show", "eth0")
            macs[host.address] = listing.split("link/ether ")[1].split()[0]
        for host in self.hosts.values():
            lines = [
                f"neigh replace {address} lladdr {mac} dev eth0 nud permanent"
                for address, mac in macs.items()
                if address != host.address
            ]
            run("ip", "-n", host.namespace, "-batch", "-", stdin="\n".join(lines))

    def partition(self, here: Sequence[int], there: Sequence[int]) -> None:
        """Partition the underlay: drop all packets between the hosts of two groups."""
        for one in here:
            for other in there:
                for receiver, sender in ((one, other), (other, one)):
                    self._add_filter_rule(receiver, "input", f"ip saddr {self.host(sender).address} drop")

    def block_inbound(self, number: int) -> None:
        """Put a host behind a firewall that accepts no new connections from others."""
        self._add_filter_rule(number, "input", "iifname eth0 meta l4proto { tcp, udp } ct state new drop")

    def cut(self, number: int, *, down: bool = True) -> None:
        """Unplug a host's cable, or plug it in again."""
        run("ip", "-n", self.switch, "link", "set", f"p{number}", "down" if down else "up")

    def set_mtu(self, number: int, mtu: int) -> None:
        """Set the MTU of a host's underlay link at both ends."""
        run("ip", "-n", self.switch, "link", "set", f"p{number}", "mtu", str(mtu))
        run("ip", "-n", f"{self.prefix}-h{number}", "link", "set", "eth0", "mtu", str(mtu))

    def block(self, number: int, other: int, protocol: str = "udp") -> None:
        """Silently drop the packets of one protocol between two hosts, at the receiver."""
        for here, there in ((number, other), (other, number)):
            self._add_filter_rule(here, "input", f"ip saddr {self.host(there).address} meta l4proto {protocol} drop")

    def block_fastdp(self, number: int) -> None:
        """Silently drop the VXLAN and ESP that a host receives, so that its links use sleeve."""
        for match in ("udp dport 6784", "meta l4proto esp"):
            self._add_filter_rule(number, "input", f"{match} drop")

    def drop_outgoing(self, number: int, protocol: str = "udp") -> None:
        """Drop a host's outgoing packets of one protocol, so that the sender gets EPERM."""
        self._add_filter_rule(number, "output", f"oifname eth0 meta l4proto {protocol} drop")

    def drop_udp(self, number: int, percent: int) -> None:
        """Drop this percentage of the UDP packets that a host receives."""
        self._add_filter_rule(number, "input", f"meta l4proto udp numgen random mod 100 < {percent} drop")

    def clear(self, number: int) -> None:
        """Remove the packet filter rules that the methods above have added to a host."""
        run(*inside(self.host(number).namespace, "nft", "delete table inet lab"), check=False)

    def _add_filter_rule(self, number: int, hook: str, rule: str) -> None:
        script = [
            "add table inet lab",
            f"add chain inet lab {hook} {{ type filter hook {hook} priority 0 ; }}",
            f"add rule inet lab {hook} {rule}",
        ]
        run(*inside(self.host(number).namespace, "nft", "-f", "-"), stdin="\n".join(script) + "\n")

    def remove(self) -> list[str]:
        """Delete every namespace with this prefix, and return their names."""
        names = [entry.name for entry in NETNS.iterdir()] if NETNS.exists() else []
        removed = sorted(name for name in names if _is_lab_namespace(name, self.prefix))
        for name in removed:
            run("ip", "netns", "del", name, check=False)
        self.hosts.clear()
        return removed


def _is_lab_namespace(name: str, prefix: str) -> bool:
    suffix = name.removeprefix(f"{prefix}-")
    return suffix != name and (suffix == "sw" or (suffix[:1] in ("h", "c") and suffix[1:].isdecimal()))


def require_root() -> None:
    """Raise LabError unless the process runs as root."""
    if os.geteuid() != 0:
        raise LabError("this creates network namespaces: run it as root (sudo)")


def attach_veth(host: str, container: str, number: int, cidrs: Sequence[str], *, offload: bool = False) -> None:
    """Attach a container to the bridge without our command line, as for another router: a veth pair and addresses.

    `offload` leaves TX checksum offload on, which only a kernel data path supports.
    """
    port, guest = f"vethwepl{number}", f"vethwepg{number}"
    mtu = run(*inside(host, "cat", "/sys/class/net/weave/mtu")).strip()
    run("ip", "-n", host, "link", "add", port, "mtu", mtu, "type", "veth", "peer", "name", guest, "mtu", mtu)
    run("ip", "-n", host, "link", "set", port, "master", "weave")
    if not offload:
        run(*inside(host, "ethtool", "-K", guest, "tx", "off"), check=False)
    run("ip", "-n", host, "link", "set", guest, "netns", container)
    run("ip", "-n", container, "link", "set", guest, "name", "ethwe")
    run("ip", "-n", host, "link", "set", port, "up")
    run("ip", "-n", host, "link", "set", port, "type", "bridge_slave", "hairpin", "on")
    for cidr in cidrs:
        run("ip", "-n", container, "addr", "add", cidr, "dev", "ethwe")
    run("ip", "-n", container, "link", "set", "ethwe", "up")
    run("ip", "-n", container, "route", "add", "224.0.0.0/4", "dev", "ethwe", "scope", "link")
