"""Keeps the programs for direct routing and VXLAN in eBPF on the interfaces that lead to neighbours.

Before Linux 6.6 they need a qdisc, and the kernel drops an interface's outgoing packets for some milliseconds while it
adds or deletes one. They are therefore attached before the router has links, and removing them leaves the qdisc.
"""

import contextlib
import logging
import threading
from collections.abc import Collection, Iterable, Iterator
from ipaddress import ip_address

from fastdp.errors import KernelError
from fastdp.offload import Offload
from fastdp.offload_filters import list_underlays, remove_programs
from linux.netlink.links import interface_name
from linux.netlink.rtnetlink import Rtnetlink
from mesh.fwmark import get_mark

# Unassigned addresses, to which only a default route leads.
_ANY_DESTINATIONS = ("192.88.99.1", "2000::")


def attach_ahead(offload: Offload, peers: Iterable[str]) -> None:
    """Unless an interface has the program, attach it to those that lead to peers given by address, or by default."""
    # A failure recurs when a link needs the program, and is reported then.
    with contextlib.suppress(KernelError, OSError), Rtnetlink() as host:
        if list_underlays():
            return
        ifindexes = _find_interfaces(host, peers) or _find_interfaces(host, _ANY_DESTINATIONS)
        for link in filter(None, map(host.get_link_by_index, ifindexes)):
            if link.is_ethernet:
                offload.attach_underlay(link.index)


def _find_interfaces(host: Rtnetlink, peers: Iterable[str]) -> set[int]:
    """Return the interfaces that lead to `host` or `host:port`. Names are skipped, so that no start waits for DNS."""
    routes = []
    for peer in peers:
        for text in (peer, peer.rpartition(":")[0]):
            with contextlib.suppress(ValueError):
                routes.append(host.resolve_route(ip_address(text.strip("[]")), mark=get_mark()))
                break
    return {route.ifindex for route in routes if route is not None and route.is_plain}


class UnderlayPrograms:
    """The interfaces with the program. All methods block, so only `close` is called on the event loop's thread.

    With `encapsulate`, `limits` has a sentence for each part of that work which this kernel leaves to the VXLAN device.
    """

    def __init__(self, offload: Offload, log: logging.Logger, *, encapsulate: bool) -> None:
        self._offload = offload
        self._log = log
        self._encapsulate = encapsulate
        self._lock = threading.Lock()
        self._closed = False
        self._problems: set[str] = set()
        self.attached: set[int] = set()
        self.limits: tuple[str, ...] = ()

    def close(self) -> None:
        """Wait for a change that is under way, and make no more. The programs stay."""
        with self._lock:
            self.attached, self._closed = set(), True

    def attach(self, ifindex: int) -> str:
        """Put the program on an interface. Return why that is impossible, or ""."""
        with self._lock:
            if self._closed:
                return "the router is stopping"
            try:
                self._offload.attach_underlay(ifindex)
                limits = self._offload.find_limits() if self._encapsulate else ()
            except KernelError as error:
                problem = f"{interface_name(ifindex)} takes no eBPF program: {error}"
                if problem not in self._problems:
                    self._problems.add(problem)
                    self._log.warning("fastdp: the VXLAN device carries all packets, since %s", problem)
                return problem
            self.attached.add(ifindex)
            if limits != self.limits:
                self.limits = limits
                self._log.info("fastdp: %s", "; ".join(limits))
            return ""

    def keep_only(self, ifindexes: Collection[int]) -> None:
        """Remove the program from all other interfaces, even if the previous router attached it."""
        # A program that stays behind has no links, and so passes every packet on.
        with self._lock, contextlib.suppress(OSError):
            self.attached.intersection_update(ifindexes)
            for ifindex in () if self._closed else set(list_underlays()) - self.attached:
                remove_programs(ifindex)

    def restore(self) -> Iterator[str]:
        """Reattach the program where other software removed it, and yield a phrase for each repair.

        A failure does not make the router unready: the links' probes fail, and VXLAN carries their packets.
        """
        repaired = []
        with self._lock:
            for ifindex in self.attached:
                with contextlib.suppress(KernelError):
                    if self._offload.attach_underlay(ifindex):
                        repaired.append(f"{interface_name(ifindex)} had lost its BPF program for direct routing")
        yield from repaired
