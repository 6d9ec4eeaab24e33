"""Adds to a pod's anti-spoofing filter what the pod gets after ADD, and selects the addresses that the filter permits.

A chained plugin such as `tuning` sets the MAC address after ours has returned, and the kernel does not report who
changed it. So the filter takes over one new MAC address, only while the pod is starting, and only if no other interface
has it: all that a pod with CAP_NET_ADMIN can gain is an unused one. The filter never takes over an IP address that the
pod could have chosen, only link-local ones that the kernel has generated.
"""

import contextlib
from collections.abc import Callable
from ipaddress import ip_network

from fastdp import anti_spoofing as guard
from fastdp.anti_spoofing import Origin
from linux.netlink.rtnetlink import Rtnetlink
from weave_py.host.bridge.address_monitor import Interface

# A pod is starting for so long after its ADD. If it is younger than the second time when a router starts, the previous
# router may have missed the change, and the period begins anew.
_STARTING_S, _MISSED_S = 30.0, 600.0
# A router needs so long to receive the bindings of the mesh.
_BINDINGS_S = 4.0
_MAX_GENERATED = 8


def plan_mac_period(pod_started: float, router_started: float) -> tuple[float, float]:
    """From when until when a filter may take over a MAC address. Times are seconds of the monotonic clock."""
    missed = 0 < router_started - pod_started < _MISSED_S
    begin = router_started + _BINDINGS_S if missed else pod_started
    return begin, begin + _STARTING_S


class FilterUpdates:
    """Updates filters; its methods block. `find_mac_owner(mac, port)`: where else a MAC address is in use, or empty."""

    def __init__(self, find_mac_owner: Callable[[bytes, int], str], started: float) -> None:
        self._find_mac_owner = find_mac_owner
        self._started = started
        # By port, the interfaces whose MAC address is not permitted; and the ports for which that may still change.
        self.blocked: dict[int, Interface] = {}
        self.waiting: set[int] = set()

    def select_permitted(self, host: Rtnetlink, port: int, interface: Interface, now: float) -> Interface | None:
        """Update a port's filter, if it has one, and return what it permits of the interface. Raises OSError."""
        held = guard.find(port)
        if held is None:
            return interface
        with contextlib.closing(held):
            _permit_generated_addresses(host, port, held)
            if not held.select_permitted([interface.mac]) and not self._adopt_mac(port, held, interface.mac, now):
                self.blocked[port] = interface
                return None
            return Interface(interface.mac, tuple(held.select_permitted(interface.addresses)))

    def forget_port(self, port: int) -> None:
        """Forget what `select_permitted` recorded."""
        self.blocked.pop(port, None)
        self.waiting.discard(port)

    def _adopt_mac(self, port: int, held: guard.Port, mac: bytes, now: float) -> bool:
        started = held.read().started
        begin, end = plan_mac_period(started / 1e9, self._started)
        if not started or now > end:
            return False
        if now < begin or self._find_mac_owner(mac, port):
            self.waiting.add(port)
            return False
        # The first MAC address stays the pod's: KubeVirt passes it to the virtual machine. The kernel derives the new
        # link-local address when the interface next comes up.
        held.permit(Origin.OWN, [held.read().mac, ip_network(guard.link_local(mac))])
        held.write(held.read()._replace(mac=mac, started=0))
        return True


def _permit_generated_addresses(host: Rtnetlink, port: int, held: guard.Port) -> None:
    link = host.link_at(port)
    if link is not None and link.peer is not None:
        generated = host.list_generated_addresses(link.peer, link.peer_namespace)
        held.permit(Origin.KERNEL, map(ip_network, generated[:_MAX_GENERATED]))
