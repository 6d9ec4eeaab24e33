"""Updates a pod's anti-spoofing filter with what the pod gets after ADD, and selects the addresses that it permits.

A chained plugin such as `tuning` sets the MAC address after ours has returned, and the kernel does not report who
changed it. So the filter adopts one new MAC address, only while the pod is starting, and only if no other interface has
it: all that a pod with CAP_NET_ADMIN can gain is an unused address. The filter never adopts an IP address that the pod
could have chosen, only link-local ones that the kernel has generated.
"""

import contextlib
from collections.abc import Callable
from ipaddress import ip_network

from fastdp import anti_spoofing
from fastdp.anti_spoofing import SourceOrigin
from linux.netlink.rtnetlink import Rtnetlink
from weave_py.router.bridge.address_monitor import InterfaceAddresses
from weave_py.shared.runtime.timing import TIMING

_POD_STARTUP_S = 30.0  # after ADD, a chained plugin may change the pod's MAC address for this long
_POD_STARTUP_MISSED_S = 600.0  # for a younger pod, the previous router may have missed that change
_MAX_GENERATED = 8


def plan_mac_period(pod_started: float, router_started: float) -> tuple[float, float]:
    """Return the period in which a filter may adopt a MAC address, in seconds of the monotonic clock.

    For a young pod it begins anew when a router starts, since the previous router may have missed the change.
    """
    missed = 0 < router_started - pod_started < _POD_STARTUP_MISSED_S
    begin = router_started + TIMING.bindings_converge if missed else pod_started
    return begin, begin + _POD_STARTUP_S


class FilterUpdates:
    """Updates the addresses that pods' filters permit. Its methods block.

    `find_mac_owner(mac, port)` returns where else a MAC address is in use, or an empty text.
    """

    def __init__(self, find_mac_owner: Callable[[bytes, int], str], started: float) -> None:
        self._find_mac_owner = find_mac_owner
        self._router_started = started
        # By port, the interfaces whose MAC address is not permitted; and the ports for which that may still change.
        self.blocked: dict[int, InterfaceAddresses] = {}
        self.waiting: set[int] = set()

    def select_permitted(
        self, host: Rtnetlink, port: int, interface: InterfaceAddresses, now: float
    ) -> InterfaceAddresses | None:
        """Update a port's filter, if it has one, and return what it permits of the interface. Raises OSError."""
        port_filter = anti_spoofing.find_filter(port)
        if port_filter is None:
            return interface
        with contextlib.closing(port_filter):
            _permit_generated_addresses(host, port, port_filter)
            if not port_filter.select_permitted([interface.mac]) and not self._adopt_mac(
                port, port_filter, interface.mac, now
            ):
                self.blocked[port] = interface
                return None
            return InterfaceAddresses(interface.mac, tuple(port_filter.select_permitted(interface.addresses)))

    def forget_port(self, port: int) -> None:
        """Forget what `select_permitted` recorded."""
        self.blocked.pop(port, None)
        self.waiting.discard(port)

    def _adopt_mac(self, port: int, port_filter: anti_spoofing.PortFilter, mac: bytes, now: float) -> bool:
        started = port_filter.read().started
        begin, end = plan_mac_period(started / 1e9, self._router_started)
        if not started or now > end:
            return False
        if now < begin or self._find_mac_owner(mac, port):
            self.waiting.add(port)
            return False
        # The first MAC address stays the pod's: KubeVirt passes it to the virtual machine. The kernel derives the new
        # link-local address when the interface next comes up.
        port_filter.permit(SourceOrigin.OWN, [port_filter.read().mac, ip_network(anti_spoofing.derive_link_local(mac))])
        port_filter.write(port_filter.read()._replace(mac=mac, started=0))
        return True


def _permit_generated_addresses(host: Rtnetlink, port: int, port_filter: anti_spoofing.PortFilter) -> None:
    link = host.get_link_by_index(port)
    if link is not None and link.peer is not None:
        generated = host.list_stable_privacy_addresses(link.peer, link.peer_nsid)
        port_filter.permit(SourceOrigin.KERNEL, map(ip_network, generated[:_MAX_GENERATED]))
