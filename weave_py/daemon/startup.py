"""Determines from the stored state how a router starts: its name, its addresses and the peers to dial.

Without its state a router would allocate used addresses again, so it does not start if the state cannot be opened.

The peer name is derived in the same way as Weave Net 2.8, so that a host keeps its name when it migrates. The name is
the first of these that exists: the configured name, the stored name, the MAC address of the bridge, a hash of the
machine's IDs. A changed name would orphan the host's addresses. So the hash uses the files' bytes unchanged, including
the newline; an empty file is used as it is, and an unreadable one is an error.
"""

import contextlib
import hashlib
import logging
from collections.abc import Sequence
from ipaddress import IPv4Address, IPv4Interface, ip_interface
from pathlib import Path
from typing import NamedTuple

from linux.errors import HostError
from linux.netlink.peer_addresses import list_peer_addresses
from mesh.base.names import PeerName, format_peer_name, parse_peer_name
from weave_py.bridge.device import get_bridge_mac
from weave_py.bridge.expose import list_bridge_addresses, list_bridge_addresses6, list_marked_addresses, remove_address
from weave_py.bridge.firewall import rules
from weave_py.bridge.firewall.iptables import list_weave_net_forwarded, list_weave_net_masqueraded
from weave_py.bridge.host_addresses import select_derived
from weave_py.bridge.host_import import Evidence, StateOrigin, import_records
from weave_py.bridge.ports.discovery import EXPOSED
from weave_py.config.settings import Settings
from weave_py.ipam.inet6 import ring_cidrs
from weave_py.store import last_start
from weave_py.store.events import read_last_links
from weave_py.store.host_records import HostRecords
from weave_py.store.store import Store, StoreError, default_prefix, read_peer_name

_SALT = b"9oBJ0Jmip-"
_LOCAL_BIT = 0x02
_MULTICAST_BIT = 0x01


class SystemIds(NamedTuple):
    """The contents of the files that identify a machine; empty if missing."""

    machine_id: bytes
    product_uuid: bytes


def hashed_name(ids: SystemIds) -> str:
    """Hash the machine's IDs into a peer name. Raises HostError if both are blank."""
    if not ids.machine_id and not ids.product_uuid:
        raise HostError("All system IDs are blank: run 'systemd-machine-id-setup', or give the router a unique --name")
    digest = bytearray(hashlib.sha256(_SALT + ids.machine_id + ids.product_uuid).digest()[:6])
    digest[0] = digest[0] & ~_MULTICAST_BIT | _LOCAL_BIT
    return bytes(digest).hex(":")


def read_ids(host_root: str = "", sys_root: str = "/sys") -> SystemIds:
    """Read this machine's IDs; `host_root` is the host's root directory. Raises HostError for an unreadable file."""
    root, system = Path(host_root or "/"), Path(sys_root)
    machine_id = _read_first_existing(root / "etc/machine-id", root / "var/lib/dbus/machine-id")
    return SystemIds(machine_id, _read_first_existing(system / "class/dmi/id/product_uuid", system / "hypervisor/uuid"))


def derive_peer_name(host_root: str = "", sys_root: str = "/sys") -> str:
    """Derive the peer name from this machine's IDs alone. Raises HostError."""
    return hashed_name(read_ids(host_root, sys_root))


def _read_first_existing(*paths: Path) -> bytes:
    """Return the content of the first file that exists."""
    for path in paths:
        try:
            return path.read_bytes()
        except (FileNotFoundError, NotADirectoryError):
            continue
        except OSError as error:
            raise HostError(f"unable to read {path}: {error.strerror}; the peer name depends on it") from error
    return b""


def open_store(settings: Settings, log: logging.Logger) -> Store:
    """Open the store and log what it contains. Raises StoreError."""
    store = Store(settings.db_prefix or default_prefix())
    for failure in store.file.unprotected:
        log.warning("unable to set mode 0600 on %s: other users can read and lock it; run chmod as its owner", failure)
    if store.imported is not None:
        log.info("Took over the state of Weave Net from %s, which is kept", store.imported)
    if store.lost is not None:
        log.error("%s; no address is allocated before the ring is known again", store.lost)
    if store.weave_net_wrote:
        log.error("Weave Net wrote %s after %s was created; run 'weave doctor'", store.weave_net_wrote, store.path)
    return store


def predict_peer_name(settings: Settings) -> PeerName:
    """Return the peer name under which a router would start here. Raises HostError."""
    if settings.name is not None:
        return settings.name
    stored = read_peer_name(settings.db_prefix or default_prefix())
    return _derive_name(settings) if stored is None else stored


def _derive_name(settings: Settings) -> PeerName:
    return parse_peer_name(get_bridge_mac(settings.bridge) or derive_peer_name(settings.host_root))


def choose_peer_name(settings: Settings, store: Store, log: logging.Logger) -> PeerName:
    """Choose the peer name: the given one, else that of the state, the existing bridge, or the machine.

    The ring and the addresses belong to a name, so a chosen name stays even if the bridge or the machine ID changes.
    Raises HostError.
    """
    stored = store.peer_name()
    if settings.name is not None:
        name = settings.name
    elif stored is None:
        name = _derive_name(settings)
    else:
        name = derived = stored
        with contextlib.suppress(HostError):
            derived = _derive_name(settings)
        if name != derived:
            log.warning(
                "keeping the peer name %s from the state in %s, though this host's would be %s; if it is a clone of "
                "another host, run 'weave reset'",
                *(format_peer_name(name), store.path, format_peer_name(derived)),
            )
    if name != stored:
        copy = store.set_peer_name(name)
        if copy is not None and stored is not None:
            previous = format_peer_name(stored)
            log.warning("Deleting persisted data for peername %s; a copy of the state is %s", previous, copy)
    return name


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
            # The lease of a presumed address must end when it leaves, or the host would choose it after a reboot.
            presumed = {str(address.ip): EXPOSED for address in records.list_presumed()}
            store.set_adopted_addresses(store.adopted_addresses() | presumed)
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
    return StateOrigin.NEW if store.is_new else StateOrigin.EARLIER_RELEASE


def _collect_evidence(settings: Settings, store: Store) -> Evidence:
    origin, present = _classify_state(store), list_bridge_addresses(settings.bridge)
    lease, adopted = store.owned().get(EXPOSED), store.adopted_addresses()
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


def choose_peers(settings: Settings, store: Store, log: logging.Logger) -> Sequence[str]:
    """Choose the peers to dial: the stored ones after a crash or with `--resume`, else the given ones."""
    if settings.resume or store.was_running():
        peers: Sequence[str] = store.direct_peers()
        log.info("Restart/resume detected - using persisted peer list: [%s]", " ".join(peers))
    else:
        peers = settings.peers
        log.info("Launch detected - using supplied peer list: [%s]", " ".join(peers))
    return peers
