"""Finds out how the previous router on a state was started, for `weave launch` and `weaver`."""

import contextlib
import fcntl
import os
from functools import partial

from linux.netlink.links import link_exists
from weave_py.shared.config.settings import SettingsError
from weave_py.shared.store import migrations
from weave_py.shared.store.events import read_last_links
from weave_py.shared.store.file import StoreError, query_read_only
from weave_py.shared.store.last_start import Encryption, StartRecord, has_unrecorded_start, read_record
from weave_py.shared.store.store import read_direct_peers


def find_previous_start(prefix: str) -> StartRecord | None:
    """Return the last start of the state at this prefix; None if there is no state, or no evidence.

    Where the record is missing or outdated, the state may still show that a password is needed. Unencrypted links do
    not prove an unencrypted mesh, since those in a trusted subnet look the same.
    """
    if not os.path.exists(state := f"{prefix}data.sqlite"):
        return None
    record, links = read_record(prefix), read_last_links(partial(query_read_only, state))
    if record is None:
        if not migrations.was_encrypted_without_record(prefix, links):
            return None
        with contextlib.suppress(StoreError):
            return StartRecord(None, Encryption.ON, " ".join(sorted(read_direct_peers(prefix))))
        return StartRecord(None, Encryption.ON)
    if not record.has_password and links.encrypted_at not in (None, record.dismissed_link):
        return record._replace(encryption=Encryption.ON)
    if has_unrecorded_start(prefix):
        return record._replace(encryption=Encryption.UNKNOWN, was_encrypted=record.needs_password)
    return record


def check_upgrade(prefix: str, bridge: str) -> None:
    """Raise SettingsError if the kernel has the devices and rules of a release that we cannot take over.

    Call it before a router is stopped, or anything is changed.
    """
    if not (migrations.predates_release_fact(prefix) and link_exists(bridge)):
        return
    from linux.nft.own_tables import FIREWALL

    # Either alone may come back after a reboot, from the host's own configuration.
    if FIREWALL.exists():
        raise SettingsError("a release before 0.4.0 has set up this host's network: upgrade to 0.4.0 first, or reboot")


def is_locked(path: str) -> bool:
    """Return whether a router has locked a file exclusively: ours its `data.lock`, or Weave Net its `data.db`."""
    with contextlib.suppress(OSError), open(path, "rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def find_encrypted_weave_net(prefix: str, address: str) -> StartRecord | None:
    """Return an encrypted start if Weave Net runs on the state at this prefix, and its API at `address` shows one."""
    with contextlib.suppress(ConnectionError):
        if address and is_locked(f"{prefix}data.db") and _query_encryption(address):
            return StartRecord(None, Encryption.ON)
    return None


def _query_encryption(address: str) -> bool:
    """Return whether the router with this HTTP address encrypts. Raises ConnectionError."""
    # Few starts get here, so the client is imported late.
    from weave_py.shared.console.client import CliError, build_path, call_router
    from weave_py.shared.console.timing import TIMING

    path = build_path("report", format="{{.Router.Encryption}}")
    try:
        return call_router("GET", path, address=address, timeout=TIMING.probe_timeout).strip() != "false"
    except CliError as error:
        raise ConnectionError(str(error)) from error
