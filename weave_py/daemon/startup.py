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
from collections.abc import Mapping, Sequence
from ipaddress import IPv4Address, IPv4Interface
from pathlib import Path
from typing import NamedTuple

from linux.errors import HostError
from linux.netlink.peer_addresses import list_peer_addresses
from mesh.base.names import PeerName, format_peer_name, parse_peer_name
from mesh.gob import GobError
from weave_py.bridge.device import get_bridge_mac
from weave_py.bridge.expose import list_bridge_addresses, list_bridge_addresses6, list_marked_addresses, remove_address
from weave_py.bridge.firewall import rules
from weave_py.bridge.host_addresses import select_derived
from weave_py.bridge.ports.discovery import EXPOSED
from weave_py.config.settings import Settings
from weave_py.store import last_start
from weave_py.store.events import read_last_links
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


def discard_previous_range(settings: Settings, store: Store, log: logging.Logger) -> None:
    """If the address range has changed, back up the state and delete the ring and the addresses.

    This host's own addresses in the old range are removed from the bridge. IPAM reports a ring that cannot be read.
    Call it before `choose_peer_name`, which may delete the ring that shows the old range. Raises StoreError, HostError.
    """
    universe, ring = settings.ipalloc_range, store.ring()
    if universe is None or ring is None:
        return
    from weave_py.ipam import wire

    try:
        bounds = wire.decode_ring(ring).bounds
    except GobError:
        return
    if bounds == universe.range:
        return
    previous, dns_address = wire.format_bounds(bounds), store.dns_address()
    copy = store.forget_addresses(previous.replace("/", "-"), bounds.contains)
    text = "Deleting persisted data for IPAM range %s; our range is %s; a copy of the state is %s"
    log.warning(text, previous, universe, copy)
    outdated = [address for address in list_bridge_addresses(settings.bridge) if bounds.contains(int(address.ip))]
    for derived in select_derived(list_bridge_addresses6(settings.bridge), outdated):
        remove_address(settings.bridge, derived)
    for address in outdated:
        if remove_address(settings.bridge, address):
            log.warning("Took %s from bridge %s: it is in the previous range", address, settings.bridge)
    # Running containers know the DNS server's address, so it stays if the new subnet has it too.
    subnet = settings.ipalloc_default_subnet or universe
    if dns_address is not None and subnet.hosts.contains(int(ip := IPv4Interface(dns_address).ip)):
        store.set_dns_address(f"{ip}/{subnet.prefix_len}")


def discard_reused_addresses(settings: Settings, store: Store, log: logging.Logger) -> None:
    """Forget the host's stored addresses that have passed from the bridge to a container. Raises StoreError."""
    stored = filter(None, [*(row.cidr for row in store.exposed()), store.dns_address()])
    missing = {IPv4Interface(cidr).ip for cidr in stored} - {cidr.ip for cidr in list_bridge_addresses(settings.bridge)}
    if not missing:
        return
    try:
        containers = list_peer_addresses(settings.bridge)
        reused = missing & {address.cidr.ip for container in containers for address in container if address.on_bridge}
        if reused:
            store.forget_host_addresses(lambda number: IPv4Address(number) in reused)
    except (OSError, StoreError) as error:
        # A full disk must not prevent the start.
        log.error("%s; a container may have one of this host's stored addresses", error)
        return
    for ip in sorted(reused):
        log.warning("%s no longer holds %s: the stored state is older than the bridge", EXPOSED, ip)


def find_own_addresses(settings: Settings, store: Store) -> dict[IPv4Address, bool]:
    """Return the host's own addresses, each with whether it is restored. Raises StoreError, HostError.

    Those that the state has as requested, or that have our mark, are restored. One that is only presumed to be the
    host's stays exposed, but may move away. Any other address on the bridge is another program's, and only reserved.
    """
    lease, adopted = store.owned().get(EXPOSED), store.adopted_addresses()
    present, marked = list_bridge_addresses(settings.bridge), list_marked_addresses(settings.bridge)
    leased = (IPv4Interface(cidr).ip for cidr in (lease.cidrs if lease else ()) if ":" not in cidr)
    own = {ip: str(ip) not in adopted for ip in leased}
    own |= {IPv4Interface(row.cidr).ip: True for row in store.exposed()}
    own |= {address.ip: True for address in present if address in marked}
    known_networks = {address.network for address in present if address.ip in own}

    def is_presumed_own(address: IPv4Interface) -> bool:
        if holder := adopted.get(str(address.ip)):
            return holder == EXPOSED
        # There are no leases to go by, and Weave Net may have exposed it.
        if store.is_new or store.lost or store.imported or settings.ipalloc_range is None:
            return True
        # The state may be an old copy, and earlier releases and kernels set no mark.
        network = address.network
        return network not in known_networks and (rules.is_masqueraded(network) or rules.is_unexposed(network))

    return own | {address.ip: False for address in present if address.ip not in own and is_presumed_own(address)}


def store_presumed_addresses(store: Store, own: Mapping[IPv4Address, bool]) -> None:
    """Store what only a first start presumes, since it may fail before it has leased anything. Raises StoreError."""
    presumed = {str(ip): EXPOSED for ip, is_restored in own.items() if not is_restored}
    if presumed and (store.is_new or store.imported):
        store.set_adopted_addresses(store.adopted_addresses() | presumed)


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
