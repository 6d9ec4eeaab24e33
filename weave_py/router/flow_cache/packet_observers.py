"""Watches for the captures and foreign rules that must see every packet, and so stand against the flow cache."""

import asyncio
import resource
import time
from collections.abc import Callable, Collection, Container
from pathlib import Path

from linux.errors import HostError
from linux.netlink.links import get_link, get_link_by_index, interface_name
from weave_py.router.flow_cache.rule_scan import CachedTraffic, find_packet_rules
from weave_py.router.flow_cache.rule_walk import Findings
from weave_py.shared.runtime.timing import TIMING

# The packet sockets, such as tcpdump's. Source: packet(7), proc_net(5).
_SOCKETS = Path("/proc/thread-self/net/packet")
_ALL_PROTOCOLS, _IP_PROTOCOLS, _ALL_INTERFACES = "0003", ("0800", "86dd"), 0

PROTOCOLS = ("tcp", "udp")
# A large ruleset that changes constantly is read so rarely that this takes 2 % of a CPU at most.
_PAUSE_PER_SCAN_SECOND = 50


def find_captures(bridge: str, ports: Container[int]) -> tuple[str, bool]:
    """Return the captured interface that cached packets skip, `any` or "", and whether another port is captured.

    Cached packets can cross the containers' `ports` and the TAP device, on all of which lldpd listens. Raises OSError.
    """
    # A kernel without packet sockets lacks the file.
    rows = [line.split() for line in _SOCKETS.read_text().splitlines()[1:]] if _SOCKETS.exists() else []
    bound = {(row[3], int(row[4])) for row in rows if row[5] == "1"}
    has_port = False
    for index in sorted(index for protocol, index in bound if protocol == _ALL_PROTOCOLS):
        if index == _ALL_INTERFACES:
            return "any", True
        if index in ports:
            has_port = True
        elif (link := get_link_by_index(index)) is not None:
            is_port = link.master is not None and interface_name(link.master) == bridge
            if link.name == bridge or (is_port and link.kind == "vxlan"):
                return link.name, True
            has_port |= is_port
    # A socket for one protocol gets only what the host receives, which includes all frames of a promiscuous bridge.
    listened = {index for protocol, index in bound if protocol in _IP_PROTOCOLS}
    if listened and (link := get_link(bridge)) and link.is_promiscuous and listened & {_ALL_INTERFACES, link.index}:
        return bridge, True
    return "", has_port


class PacketObservers:
    """The captures and rules that observe packets, as last found.

    `describe_traffic` returns what the cache would carry now.
    """

    def __init__(self, bridge: str, describe_traffic: Callable[[], CachedTraffic]) -> None:
        self._bridge = bridge
        self._describe_traffic = describe_traffic
        self._scanned: tuple[object, CachedTraffic] | None = None
        self._next_scan = 0.0
        self.has_scanned = False
        self.captured, self.ports_captured = "", False
        self.rules = dict.fromkeys(PROTOCOLS, Findings())
        # Why the rules are unknown.
        self.problem = "the host's packet rules have not been read yet"

    def find_captures(self, ports: Container[int]) -> None:
        """Blocks. Raises OSError."""
        self.captured, self.ports_captured = find_captures(self._bridge, ports)

    async def scan_rules(self, version: object) -> bool:
        """Read the rules if their version has changed. Return whether the result has."""
        if time.monotonic() < self._next_scan:
            return False
        previous = self.rules, self.problem
        try:
            current = version, self._describe_traffic()
            if current != self._scanned:
                self.rules, cpu_time = await asyncio.to_thread(_time_scan, current[1])
                self._next_scan = time.monotonic() + cpu_time * _PAUSE_PER_SCAN_SECOND
            self._scanned, self.problem = current, ""
        except HostError as error:
            self._scanned, self.problem, self._next_scan = None, str(error), time.monotonic() + TIMING.rules_check
        self.has_scanned = True
        return (self.rules, self.problem) != previous

    def list_rules(self, cached: Collection[str]) -> Findings:
        """Return the judging rules of all protocols, and the counting rules of those that are `cached`."""
        judging = self.rules["tcp"].judging | self.rules["udp"].judging
        return Findings(judging, frozenset(rule for protocol in cached for rule in self.rules[protocol].counting))


def _time_scan(traffic: CachedTraffic) -> tuple[dict[str, Findings], float]:
    started = _read_cpu_time()
    return find_packet_rules(traffic), _read_cpu_time() - started


def _read_cpu_time() -> float:
    """Return the CPU time of this thread, and of the programs that list legacy tables."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.thread_time() + children.ru_utime + children.ru_stime
