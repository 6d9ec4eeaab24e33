"""Chooses the peer name, and detects a state that comes from another machine.

The peer name is derived in the same way as Weave Net 2.8, so that a host keeps its name when it migrates. The name is
the first of these that exists: the configured name, the stored name, the MAC address of the bridge, a hash of the
machine's IDs. A changed name would orphan the host's addresses. So the hash uses the files' bytes unchanged, including
the newline; an empty file is used as it is, and an unreadable one is an error.
"""

import contextlib
import hashlib
import logging
import os
from pathlib import Path
from typing import NamedTuple

from linux.errors import HostError
from mesh.base.names import PeerName, format_peer_name, parse_peer_name
from weave_py.router.bridge.device import get_bridge_mac
from weave_py.shared.config.settings import Settings
from weave_py.shared.store.machine import Machine, read_home, record_home
from weave_py.shared.store.store import Store, StoreError, default_prefix, read_peer_name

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
        except FileNotFoundError, NotADirectoryError:
            continue
        except OSError as error:
            raise HostError(f"unable to read {path}: {error.strerror}; the peer name depends on it") from error
    return b""


def predict_peer_name(settings: Settings) -> PeerName:
    """Return the peer name under which a router would start here. Raises HostError."""
    if settings.name is not None:
        return settings.name
    stored = read_peer_name(settings.db_prefix or default_prefix())
    return _derive_name(settings) if stored is None else stored


def _derive_name(settings: Settings) -> PeerName:
    return parse_peer_name(get_bridge_mac(settings.bridge) or derive_peer_name(settings.host_root))


def choose_peer_name(settings: Settings, store: Store, log: logging.Logger) -> PeerName:
    """Choose the peer name: the given one, else one from the state, the existing bridge, or the machine.

    The ring and the addresses belong to a name, so a chosen name stays even if the bridge or the machine ID changes.
    Raises HostError.
    """
    stored = store.peer_name()
    name = stored if settings.name is None else settings.name
    if name is None:
        name = _derive_name(settings)
    if name != stored:
        copy = store.set_peer_name(name)
        if copy is not None and stored is not None:
            previous = format_peer_name(stored)
            log.warning("Deleting persisted data for peername %s; a copy of the state is %s", previous, copy)
    return name


def choose_new_name(settings: Settings, taken: PeerName) -> PeerName:
    """Return a name for a copy of the host with the name `taken`. Raises HostError."""
    ids = read_ids(settings.host_root)
    name = parse_peer_name(hashed_name(ids))
    # The original may once have moved away from this machine.
    return (
        name if name != taken else parse_peer_name(hashed_name(ids._replace(product_uuid=b"copy" + ids.product_uuid)))
    )


def read_machine(host_root: str = "", sys_root: str = "/sys") -> Machine:
    """Return those IDs of this machine that outlast a reboot, and the replacement of the router's container."""
    root = Path(host_root or "/")
    is_container = any(os.path.exists(root / marker) for marker in (".dockerenv", "run/.containerenv"))
    is_of_image = is_container and not os.path.exists(root / "run/systemd/system")
    machine_id = _hash_id(root / "etc/machine-id")
    # With a read-only /etc, systemd creates an ID in /run at each boot (machine-id(5)).
    is_transient = os.path.exists(root / "run/machine-id") and os.path.ismount(root / "etc/machine-id")
    return Machine(
        "" if is_of_image or is_transient else machine_id, _hash_id(Path(sys_root, "class/dmi/id/product_uuid"))
    )


def _hash_id(path: Path) -> str:
    """Hash an ID, which is confidential and so is not stored itself. Kernels differ in the case of the product UUID."""
    try:
        text = path.read_bytes().strip().lower()
    except OSError:
        return ""
    return hashlib.sha256(_SALT + text).hexdigest()[:32] if text else ""


def detect_move(store: Store, machine: Machine) -> bool:
    """Return whether the state belongs to another machine. Otherwise record that it belongs to this one."""
    home = read_home(store)
    if machine.differs_from(home):
        return True
    if (known := Machine(*(before or now for now, before in zip(machine, home, strict=True)))) != home:
        # A full disk must not prevent the start. The next one tries again.
        with contextlib.suppress(StoreError):
            record_home(store, known)
    return False
