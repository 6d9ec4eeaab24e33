"""Records the settings of a router's start, so that the next start can name what differs, and stays encrypted.

The record is a file beside the state, because it must be read while the router that is being replaced locks the state.
"""

import contextlib
import hashlib
import json
import os
from collections.abc import Iterable, Iterator, Mapping
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple

from linux.files import rename_durably, write_new
from weave_py.shared.config.flags import FLAGS, Flags
from weave_py.shared.config.passwords import PasswordError
from weave_py.shared.config.settings import Settings, SettingsError
from weave_py.shared.store.events import LastLinks
from weave_py.shared.store.file import derive_lock_path
from weave_py.shared.store.passwords import read_generated_passwords

# These flags decide how one start goes, not how the router runs. The password is recorded as a digest.
_UNRECORDED = (Flags.resume, Flags.host_config, Flags.password, Flags.print_peer_name, Flags.version, Flags.help)
UNVERIFIED = "no password is given, and the previous start is unknown"
UNVERIFIED_REMEDY = "if it had one, restart the router with that password"
GENERATED = (
    "This host has generated a password for its mesh: add hosts with 'weave invite', or restart with "
    "--password-optional to let everybody join"
)
NO_PASSWORD_TEXT = "this mesh has no password, so its traffic can be read and forged, and new peers are refused"
NO_PASSWORD_REMEDY = "give all hosts a password (docs/encryption.md); 'weave connect' admits a peer that the log names"


class Encryption(StrEnum):
    OFF = "off"
    OPTIONAL = "optional"
    ON = "on"
    UNKNOWN = "unknown"


class StartRecord(NamedTuple):
    """How a router was started. None stands for an unknown value."""

    flags: Mapping[str, str] | None  # the given values, by the flag's name
    encryption: Encryption
    peers: str | None = None
    password: str | None = None  # a digest
    # Identifies, by its time, the last event of an encrypted link before a start without a password.
    dismissed_link: float | None = None
    is_unverified: bool = False  # this start had no password, and the one before it is unknown
    was_encrypted: bool = False  # this start could not be recorded, and followed an encrypted one
    is_service: bool = False  # it had `--host-config`, so that `peers` are those of the configuration
    needs_key: bool = False  # it required host keys, so that the next start is refused without one

    @property
    def has_password(self) -> bool:
        return self.encryption in (Encryption.ON, Encryption.OPTIONAL)

    @property
    def needs_password(self) -> bool:
        """Whether the next start is refused without one."""
        return self.encryption is Encryption.ON or self.was_encrypted

    def dismiss_links(self, links: LastLinks) -> StartRecord:
        """Return this record with a note that these links prove nothing about its start, unless it had a password."""
        return self if self.has_password else self._replace(dismissed_link=links.encrypted_at)


def describe_flags(flags: Flags, *, has_password: bool) -> StartRecord:
    """Return the record of a start of which only the flags are known."""
    texts = {flag.name: flags.texts[flag] for flag in FLAGS if flag in flags.texts and flag not in _UNRECORDED}
    encryption = Encryption.OPTIONAL if flags.password_optional else Encryption.ON
    encryption = encryption if has_password else Encryption.OFF
    return StartRecord(texts, encryption, is_service=flags.host_config, needs_key=flags.requires_keys)


def describe_start(settings: Settings, previous: StartRecord | None) -> StartRecord:
    """Return the record of a start with these settings."""
    peers = (previous and previous.peers) if settings.resume else " ".join(sorted(settings.peers))
    password = hash_passwords(settings.passwords) if settings.passwords else None
    return describe_flags(settings, has_password=bool(settings.passwords))._replace(peers=peers, password=password)


def hash_passwords(passwords: Iterable[bytes]) -> str:
    return hashlib.sha256(b"\n".join(passwords)).hexdigest()


def list_differences(previous: StartRecord, current: StartRecord) -> Iterator[str]:
    """Yield a line for each setting that differs, or of which that is unknown."""
    if previous.encryption != current.encryption:
        yield f"encryption was {previous.encryption} and is now {current.encryption}"
    if previous.password and current.password and previous.password != current.password:
        yield "the password differs from that of the previous start"
    elif previous.has_password and current.password and not previous.password:
        yield "the password of the previous start is unknown, and may differ"
    if previous.flags is not None and current.flags is not None:
        yield from _compare_flags(previous.flags, current.flags)
    elif current.flags is not None:
        yield "the flags of the previous start are unknown, and may differ"
    # The service keeps the peers of `weave launch`.
    if current.peers not in (None, previous.peers) and (previous.is_service or not current.is_service):
        old = "unknown" if previous.peers is None else previous.peers
        yield f"the list of peers was {old or 'empty'} and is now {current.peers or 'empty'}"


def _compare_flags(previous: Mapping[str, str], current: Mapping[str, str]) -> Iterator[str]:
    """Compare two starts' flags. A flag that is given with its default equals one that is not."""
    for flag in FLAGS:
        old, new = (flags.get(flag.name, str(flag.default)) for flags in (previous, current))
        # `weave launch` and the unit add --detect-docker by themselves, so its arrival is no change.
        if old != new and (flag is not Flags.detect_docker or flag.name in previous):
            # Such a default is a placeholder, as for the MTU.
            if flag.default_text and flag.default == "0":
                old, new = (flags.get(flag.name, "") for flags in (previous, current))
            yield f"{flag.name} was {old or 'not set'} and is now {new or 'not set'}"


def verify_encryption(flags: Flags, prefix: str, previous: StartRecord | None, *, has_password: bool) -> bool:
    """Raise SettingsError if a start lacks the password or key that it needs. Returns False if that is unknown."""
    if previous is not None and previous.needs_key and not (flags.key_file or flags.keys_optional):
        path = (previous.flags or {}).get(Flags.key_file.name, "FILE")
        raise SettingsError(
            f"{prefix}data.sqlite belongs to a mesh with host keys, but no key is given: give {Flags.key_file.name} "
            f"{path}, or {Flags.keys_optional.name} once to turn keys off"
        )
    if has_password or flags.password_optional:
        return True
    try:
        if read_generated_passwords(f"{prefix}data.sqlite"):
            return True
    except PasswordError as error:
        raise SettingsError(str(error)) from None
    if previous is not None and previous.needs_password:
        source = (previous.flags or {}).get(Flags.password_file.name)
        remedy = f"give {Flags.password_file.name} {source}" if source else f"set {Flags.password.variable}"
        raise SettingsError(
            f"{prefix}data.sqlite belongs to an encrypted mesh, but no password is given: {remedy}, "
            f"or {Flags.password_optional.name} once to turn encryption off"
        )
    if previous is not None:
        return previous.encryption is not Encryption.UNKNOWN
    if flags.operands and not has_state(prefix):
        raise SettingsError(
            "peers are given, but no password: use 'weave invite' on a member and 'weave join' here, set "
            f"{Flags.password.variable}, or add {Flags.password_optional.name} for a mesh that everybody may join"
        )
    return not has_state(prefix)


def has_state(prefix: str) -> bool:
    """Return whether a router has run at this prefix: ours, or Weave Net, whose state a start imports."""
    return any(os.path.exists(prefix + name) for name in ("data.sqlite", "data.db"))


def read_record(prefix: str) -> StartRecord | None:
    """Return the last start of the state at this prefix; None if either is missing.

    A record that cannot be read counts as that of an encrypted mesh, so that damage opens none.
    """
    if not os.path.exists(f"{prefix}data.sqlite"):
        return None
    try:
        fields = json.loads(_get_path(prefix).read_bytes())
        record = StartRecord(**{name: fields[name] for name in StartRecord._fields if name in fields})
        flags = None if record.flags is None else dict(record.flags)
        # 0.3.0 lacks the field, but its unit gives a flag that its `weave launch` does not.
        is_service = fields.get("is_service", Flags.http_users.name in (flags or ()))
        return record._replace(flags=flags, encryption=Encryption(record.encryption), is_service=is_service)
    except FileNotFoundError:
        return None
    except OSError, ValueError, KeyError, TypeError:
        return StartRecord(None, Encryption.ON)


def write_record(prefix: str, record: StartRecord) -> None:
    """Make this the current record, readable only by root. An unchanged one needs no disk space. Raises OSError."""
    if record != read_record(prefix):
        # If the write fails, the old record must not pass for that of this start.
        with contextlib.suppress(FileNotFoundError):
            os.utime(_get_path(prefix), (0, 0))
        # A fixed name that begins with the state file's, so that a leftover is removed with the state.
        temporary = f"{_get_path(prefix)}.new"
        write_new(temporary, json.dumps(record._asdict()).encode())
        rename_durably(temporary, _get_path(prefix))
    # After a rollback, 0.4.0 trusts the record only if it has the time of the lock file.
    with contextlib.suppress(FileNotFoundError):
        opened_at = os.stat(derive_lock_path(prefix)).st_mtime_ns
        os.utime(_get_path(prefix), ns=(opened_at, opened_at))


def keep_record(prefix: str, previous: StartRecord | None) -> None:
    """Record the previous start after opening the state, which has outdated its record for 0.4.0."""
    # The router reports the same error when it records its own start.
    with contextlib.suppress(OSError):
        if previous is not None:
            write_record(prefix, previous)


def is_record_current(prefix: str) -> bool:
    """Return whether nothing has opened the state since the record was written."""
    try:
        return os.path.getmtime(_get_path(prefix)) == os.path.getmtime(derive_lock_path(prefix))
    except OSError:
        return False


def has_unrecorded_start(prefix: str) -> bool:
    """Return whether a later start than the recorded one has failed to write its record."""
    with contextlib.suppress(OSError):
        return os.path.getmtime(_get_path(prefix)) == 0
    return False


def _get_path(prefix: str) -> Path:
    return Path(f"{prefix}data.sqlite.settings")
