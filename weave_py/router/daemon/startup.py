"""Determines from the stored state how a router starts: its addresses and the peers to dial.

Without its state a router would allocate used addresses again, so it does not start if the state cannot be opened.
"""

import contextlib
import logging
from collections.abc import Sequence
from ipaddress import IPv4Address, IPv4Interface, ip_interface

from linux.netlink.peer_addresses import list_peer_addresses
from weave_py.router.bridge.expose import (
    list_bridge_addresses,
    list_bridge_addresses6,
    list_marked_addresses,
    remove_address,
)
from weave_py.router.bridge.firewall import rules
from weave_py.router.bridge.foreign_rules.weave_net import list_weave_net_forwarded, list_weave_net_masqueraded
from weave_py.router.bridge.host_addresses import select_derived
from weave_py.router.bridge.host_import import Evidence, StateOrigin, import_records
from weave_py.router.bridge.ports.discovery import EXPOSED
from weave_py.shared.config.passwords import PasswordError, generate_password
from weave_py.shared.config.settings import Settings, SettingsError
from weave_py.shared.ipam.inet6 import ring_cidrs
from weave_py.shared.store import last_start
from weave_py.shared.store.events import read_last_links
from weave_py.shared.store.host_records import HostRecords
from weave_py.shared.store.passwords import read_generated_passwords, store_generated_password
from weave_py.shared.store.store import Store, StoreError, default_prefix


def provide_password(settings: Settings, prefix: str, log: logging.Logger) -> None:
    """Give a host that was given no password the one that it has generated; a first host generates it now.

    Call `last_start.verify_encryption` first. Raises SettingsError.
    """
    if settings.passwords:
        return
    state = f"{prefix}data.sqlite"
    try:
        if not (read_generated_passwords(state) or last_start.has_state(prefix) or settings.password_optional):
            store_generated_password(state, generate_password())
            log.info("%s", last_start.GENERATED)
        settings.set_passwords(read_generated_passwords(state))
    except PasswordError as error:
        raise SettingsError(str(error)) from None
    except OSError as error:
        raise SettingsError(f"unable to store a password beside {state}: {error.strerror}") from None
    if not (settings.passwords or settings.password_optional):
        log.warning("%s: %s", last_start.NO_PASSWORD_TEXT, last_start.NO_PASSWORD_REMEDY)


def open_store(settings: Settings, log: logging.Logger) -> Store:
    """Open the store and log what it contains. Raises StoreError."""
    store = Store(settings.db_prefix or default_prefix())
    for failure in store.file.unprotected:
        log.warning("unable to set mode 0600 on %s: other users can read and lock it; run chmod as its owner", failure)
    for warning in store.warnings:
        log.warning("%s", warning)
    if store.imported is not None:
        log.info("Took over the state of Weave Net from %s, which is kept", store.imported)
    if store.lost is not None:
        log.error("%s; no address is allocated before the ring is known again", store.lost)
    if store.weave_net_wrote:
        log.error("Weave Net wrote %s after %s was created; run 'weave doctor'", store.weave_net_wrote, store.path)
    return store


def discard_reused_addresses(settings: Settings, store: Store, log: logging.Logger) -> None:
    """Forget the host's stored addresses that have passed from the bridge to a container. Raises StoreError."""
    present = {cidr.ip for cidr in list_bridge_addresses(settings.bridge)}
    missing = {cidr.ip for cidr in store.host_records().list_restored()} - present
    if not missing:
        return
    try:
        containers = list_peer_addresses(settings.bridge)
        in_use = [str(address.cidr) for container in containers for address in container if address.on_bridge]
        if settings.ipalloc_range is not None:
            # A container may have only the derived IPv6 address.
            in_use = ring_cidrs(in_use, settings.ipalloc_range)
        reused = missing & {ip_interface(cidr).ip for cidr in in_use}
        if reused:
            store.forget_host_addresses(lambda number: IPv4Address(number) in reused)
    except (OSError, StoreError) as error:
        # A full disk must not prevent the start.
        log.error("%s; a container may have one of this host's stored addresses", error)
        return
    for ip in sorted(reused):
        log.warning("%s no longer holds %s: the stored state is older than the bridge", EXPOSED, ip)


def import_host_addresses(settings: Settings, store: Store, log: logging.Logger) -> HostRecords:
    """Complete, store and return the records of the host's addresses. Raises StoreError, HostError.

    Call it before `choose_peer_name`, which may delete the leases.
    """
    stored, found = store.host_records(), _collect_evidence(settings, store)
    records = import_records(stored, found)
    for address, masquerade in records.exposed.items():
        if address not in stored.exposed:
            text = "Keeping %s exposed, %s NAT; 'weave expose' and 'weave hide' change that"
            log.info(text, address, "with" if masquerade else "without")
    departed = {address.ip for address in stored.list_presumed()}
    departed -= {address.ip for address in (*records.exposed, *records.list_restored())}
    for derived in select_derived(found.present6, list(map(IPv4Interface, departed))):
        remove_address(settings.bridge, derived)
    if records != stored or not store.has_host_records():
        try:
            if departed:
                # Without their records, these leases would pass for the host's own.
                store.forget_host_addresses(lambda number: IPv4Address(number) in departed)
            store.set_host_records(records)
        except StoreError as error:
            # A full disk must not prevent the start.
            log.error("%s; the next start imports the host's addresses again", error)
    return records


def _classify_state(store: Store) -> StateOrigin:
    if store.imported:
        return StateOrigin.WEAVE_NET
    if store.has_host_records():
        return StateOrigin.OURS
    if store.lost:
        return StateOrigin.LOST
    return StateOrigin.NEW if store.is_new else StateOrigin.UNRECORDED


def _collect_evidence(settings: Settings, store: Store) -> Evidence:
    origin, present = _classify_state(store), list_bridge_addresses(settings.bridge)
    lease, adopted = store.owned().get(EXPOSED), store.endpoints.map_adopted()
    leased = [IPv4Interface(cidr).ip for cidr in (lease.cidrs if lease else ()) if ":" not in cidr]
    masqueraded, closed, serving_dns = rules.read_exposure()
    forwarded: set[str] = set()
    if present and origin is not StateOrigin.OURS and (networks := list_weave_net_masqueraded()) is not None:
        masqueraded, forwarded = networks | (masqueraded or set()), list_weave_net_forwarded()
    return Evidence(
        origin,
        present,
        list_bridge_addresses6(settings.bridge),
        list_marked_addresses(settings.bridge),
        leases=None if settings.ipalloc_range is None else {ip: str(ip) not in adopted for ip in leased},
        reserved={address.ip for address in present if adopted.get(str(address.ip), EXPOSED) != EXPOSED},
        masqueraded=masqueraded,
        closed=closed,
        is_ipv6_only=4 not in settings.ip_families.order,
        serving_dns=serving_dns,
        forwarded=forwarded,
    )


def record_start(
    settings: Settings,
    store: Store,
    log: logging.Logger,
    previous: last_start.StartRecord | None = None,
    *,
    is_unverified: bool,
) -> None:
    """Log the settings that differ from the previous start, and record them for the next."""
    prefix = store.path.removesuffix("data.sqlite")
    current = last_start.describe_start(settings, previous)._replace(is_unverified=is_unverified)
    current = current.dismiss_links(read_last_links(store.file.rows))
    for line in last_start.list_differences(previous or current, current):
        log.info("Changed since the previous start: %s", line)
    try:
        last_start.write_record(prefix, current)
    except OSError as error:
        log.error("unable to record the settings beside %s: %s", store.path, error.strerror)


def choose_peers(
    settings: Settings, store: Store, log: logging.Logger, previous: last_start.StartRecord | None
) -> Sequence[str]:
    """Choose the peers to dial: the stored ones with `--resume` or after a crash, else the given ones.

    The service, and `weave launch` without peers on its command line, combine both.
    """
    if settings.resume or (store.was_running() and not settings.keeps_peers):
        peers: Sequence[str] = store.direct_peers()
        log.info("Restart/resume detected - using persisted peer list: [%s]", " ".join(peers))
        return peers
    peers = settings.peers
    if settings.keeps_peers:
        peers = _merge_peers(settings, store, previous)
        # Once this start is recorded, a dropped peer would pass for one of `weave connect`. DirectPeers reports errors.
        with contextlib.suppress(StoreError):
            store.set_direct_peers(peers)
    log.info("Launch detected - using supplied peer list: [%s]", " ".join(peers))
    return peers


def _merge_peers(settings: Settings, store: Store, previous: last_start.StartRecord | None) -> list[str]:
    """Return the stored peers, with the given ones in place of those that the previous start was given."""
    # The service has no command line on which the peers of `weave launch` could be repeated.
    replaces = previous is not None and (previous.is_service or not settings.host_config)
    earlier = set((previous.peers or "").split()) if previous and replaces else set()
    stored = store.direct_peers()
    # A crash does not undo `weave forget`.
    forgotten = earlier.difference(stored) if store.was_running() else set()
    dropped = earlier.difference(settings.peers) | forgotten
    return [peer for peer in dict.fromkeys([*settings.peers, *stored]) if peer not in dropped]
