"""Chooses the peer name.

The peer name is derived in the same way as Weave Net 2.8, so that a host keeps its name when it migrates. The name is
the first of these that exists: the configured name, the stored name, the MAC address of the bridge, a hash of the
machine's IDs. A changed name would orphan the host's addresses. So the hash uses the files' bytes unchanged, including
the newline; an empty file is used as it is, and an unreadable one is an error.
"""

import contextlib
import hashlib
import logging
from pathlib import Path
from typing import NamedTuple

from linux.errors import HostError
from mesh.base.names import PeerName, format_peer_name, parse_peer_name
from weave_py.bridge.device import get_bridge_mac
from weave_py.config.settings import Settings
from weave_py.store.store import Store, default_prefix, read_peer_name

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
