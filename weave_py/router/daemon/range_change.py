"""Adapts the state and the bridge to another `--ipalloc-range`, and undoes that if the previous range returns."""

import contextlib
import json
import logging
import time
from collections.abc import Callable
from ipaddress import IPv4Interface, ip_address, ip_interface

from mesh.gob import GobError
from weave_py.router.bridge.expose import list_bridge_addresses, list_bridge_addresses6, remove_address
from weave_py.router.bridge.host_addresses import select_derived
from weave_py.router.bridge.ports.discovery import EXPOSED
from weave_py.router.daemon.startup import discard_reused_addresses, import_host_addresses
from weave_py.shared.config.settings import Settings
from weave_py.shared.ipam.inet6 import extract_ipv4
from weave_py.shared.ipam.ranges import Subnet
from weave_py.shared.store.store import Store, StoreError

_SET_ASIDE_KEY = "exposed in {}"


def discard_previous_range(settings: Settings, store: Store, log: logging.Logger) -> None:
    """If the address range has changed, back up the state and delete the ring and the addresses.

    This host's own addresses in the old range are removed from the bridge. IPAM reports a ring that cannot be read.
    Call it before `choose_peer_name`, which may delete the ring that shows the old range. Raises StoreError, HostError.
    """
    universe, ring = settings.ipalloc_range, store.ring()
    if universe is None:
        return
    if ring is None:
        _narrow_dns_address(settings, store, universe)
        return
    from weave_py.shared.ipam import wire

    try:
        stored = wire.decode_ring(ring)
    except GobError:
        return
    if (bounds := stored.bounds) == universe.range:
        return
    # Weave Net's state names no exposed addresses, and the evidence for them is about to be removed.
    for address in import_host_addresses(settings, store, log).list_presumed():
        if bounds.contains(int(address.ip)):
            log.warning("%s may be another program's: if its range returns, only 'weave expose' restores it", address)
    previous, dns_address = wire.format_bounds(bounds), store.dns_address()
    _set_aside_host_addresses(store, previous, bounds.contains)
    if {*stored.seeds, *(entry.peer for entry in stored.entries)} - {store.peer_name()}:
        # If the change is a mistake, its correction must not create a second ring beside these peers' ring.
        store.set_left_range(previous, int(time.time()))
    copy = store.forget_addresses(previous.replace("/", "-"), bounds.contains)
    text = "Deleting persisted data for IPAM range %s; our range is %s; a copy of the state is %s"
    log.warning(text, previous, universe, copy)
    outdated = [address for address in list_bridge_addresses(settings.bridge) if bounds.contains(int(address.ip))]
    for address in _remove_from_bridge(settings.bridge, outdated):
        log.warning("Took %s from bridge %s: it is in the previous range", address, settings.bridge)
    # Running containers know the DNS server's address, so it stays if the new subnet has it too.
    subnet = settings.ipalloc_default_subnet or universe
    if dns_address is not None and subnet.hosts.contains(int(ip := IPv4Interface(dns_address).ip)):
        store.set_dns_address(f"{ip}/{subnet.prefix_len}")


def _narrow_dns_address(settings: Settings, store: Store, universe: Subnet) -> None:
    """Undo the prefix of a wider range that never got a ring, whose route would stay. Raises StoreError, HostError."""
    exposed, dns, _ = store.host_records()
    if dns is None or dns in exposed or dns.network.prefixlen >= universe.prefix_len or not universe.contains(dns.ip):
        return
    _remove_from_bridge(settings.bridge, [dns])
    store.set_dns_address(f"{dns.ip}/{(settings.ipalloc_default_subnet or universe).prefix_len}")


def _remove_from_bridge(bridge: str, addresses: list[IPv4Interface]) -> list[IPv4Interface]:
    """Remove addresses and their derived IPv6 addresses. Return those that the bridge had. Raises HostError."""
    for derived in select_derived(list_bridge_addresses6(bridge), addresses):
        remove_address(bridge, derived)
    return [address for address in addresses if remove_address(bridge, address)]


def _set_aside_host_addresses(store: Store, universe: str, contains: Callable[[int], bool]) -> None:
    """Store the host's addresses and names in a range, whose change may be a mistake. Raises StoreError."""
    records = store.host_records()
    own = [
        address for address in records.exposed if contains(int(address.ip)) and address not in records.list_presumed()
    ]
    exposed, ips = [(str(address), records.exposed[address]) for address in own], {address.ip for address in own}
    names = [row for row in store.names() if row.container == EXPOSED and extract_ipv4(ip_address(row.address)) in ips]
    if (dns := store.dns_address()) or exposed:
        store.set_flag(_SET_ASIDE_KEY.format(universe), json.dumps({"exposed": exposed, "names": names, "dns": dns}))


def restore_range_addresses(settings: Settings, store: Store, log: logging.Logger) -> None:
    """Restore the addresses that the host had when it last used this range. Raises StoreError.

    Like any stored address, one is given up if a container or another host has got it meanwhile.
    """
    key = _SET_ASIDE_KEY.format(settings.ipalloc_range)
    if (text := store.flag(key)) is None:
        return
    # With a ring, the host has returned to the range before this start, and the operator has decided since.
    if store.ring() is None:
        saved, records = json.loads(text), store.host_records()
        for cidr, masquerade in saved["exposed"]:
            log.info("Exposing %s again, as before the range was changed; 'weave hide' changes that", cidr)
            records = records.expose(IPv4Interface(cidr), masquerade)
        if records.dns is None and saved.get("dns"):
            # Running containers still query it.
            records = records._replace(dns=IPv4Interface(saved["dns"]))
        store.set_host_records(records)
        for name in saved["names"]:
            store.add_name(*name)
        discard_reused_addresses(settings, store, log)
    store.remove_flag(key)


def discard_leases_without_ring(settings: Settings, store: Store) -> None:
    """Delete the leases of our range that a start with another range has stored, but keep their names.

    IPAM would end both. The containers claim their addresses again once there is a ring.
    """
    universe = settings.ipalloc_range
    if universe is None or store.ring() is not None:
        return
    changed = {}
    for ident, lease in store.owned().items():
        kept = tuple(cidr for cidr in lease.cidrs if not universe.contains(ip_interface(cidr).ip))
        if kept != lease.cidrs:
            changed[ident] = lease._replace(cidrs=kept) if kept else None
    if changed:
        # A full disk must not prevent the start.
        with contextlib.suppress(StoreError):
            store.commit_addresses(None, changed)
