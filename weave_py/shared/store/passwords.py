"""Stores the passwords that a router has generated or received, beside its state and readable only by root.

`begun` in the file is a hash of the password from which the stored ones descend. It distinguishes a password that the
operator has changed from one that is only stale, because the mesh has rotated since.
"""

import contextlib
import hashlib
import json
import os
from base64 import b64decode, b64encode
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from linux.files import PRIVATE_DIRECTORY, rename_durably, write_new
from mesh.base.config import NO_PASSWORD, prefer_password
from weave_py.shared.config.passwords import PasswordError

# Values of `secret` in the file. After a rollback, 0.4.0 starts without a Secret's passwords that are optional.
_REQUIRED, _OPTIONAL, _GENERATED = "required", "optional", "generated"


class _Content(NamedTuple):
    """The file's content."""

    passwords: tuple[bytes, ...] = ()
    begun: str = ""
    # Empty unless the router followed a Kubernetes Secret, or generated its password.
    secret: str = ""
    # The last router was started with another password.
    is_overridden: bool = False
    # The passwords only authenticate peers, and frames are not encrypted.
    is_cleartext: bool = False


class PasswordFile:
    """The password file beside a state file. `given` are those from the command line, a file or the environment.

    The stored passwords are used as long as the router is started with the same password as before, or with one of
    them. Any other password is the operator's new choice and overrides them. They stay, since it may be a mistake.
    """

    def __init__(self, state: str, given: Sequence[bytes]) -> None:
        self.path = Path(f"{state}.passwords")
        self._given = tuple(given)
        self._origin = ""

    def current(self) -> tuple[bytes, ...]:
        """The passwords to start with, the preferred one first. Raises PasswordError if the file cannot be read."""
        if not self._given:
            return ()
        stored, begun, origin, *_ = _read_content(self.path)
        # Only a router that follows a Secret ends the acceptance of unencrypted connections by itself.
        stored = tuple(filter(None, stored))
        valid = stored and (begun == _hash_passwords(self._given) or set(self._given) <= set(stored))
        self._origin = _GENERATED if valid and origin == _GENERATED else ""
        return stored if valid else self._given

    def record_use(self, passwords: Sequence[bytes]) -> None:
        """Note whether a router that starts with these passwords uses the stored ones. A full disk is no error."""
        with contextlib.suppress(PasswordError, OSError):
            stored = _read_content(self.path)
            if stored.passwords and (is_overridden := stored.passwords[0] not in passwords) != stored.is_overridden:
                _write_content(self.path, stored._replace(is_overridden=is_overridden))

    def keep(self, passwords: Sequence[bytes]) -> None:
        """Write the passwords durably. Raises OSError."""
        _write_content(self.path, _Content(tuple(passwords), _hash_passwords(self._given), self._origin))


class SecretPasswordFile(PasswordFile):
    """The password file of a router that follows a Kubernetes Secret. Raises PasswordError if it cannot be read.

    `given` is the Secret's password at the start, or empty. A changed one is added to the stored ones, which peers may
    still need. Without one, the stored ones stay in use. `was_unencrypted` is asked if nothing is stored.
    """

    def __init__(self, state: str, given: bytes, *, optional: bool, was_unencrypted: Callable[[], bool]) -> None:
        super().__init__(state, (given,) if given else ())
        self._is_optional = optional
        self._stored = stored = _read_content(self.path)
        # The last password that the Secret had; empty if this process has seen none.
        self.source = given
        # Whether frames stay in the clear. It is written with the passwords.
        self.is_cleartext = stored.is_cleartext
        self._begun = _hash_passwords((given,)) if given else stored.begun
        if stored.begun == self._begun or (not stored.secret and given in stored.passwords):
            self._initial = stored.passwords
        else:
            # Peers of a mesh that was unencrypted may not have the password yet.
            is_first = not stored.passwords and (bool(stored.secret) or was_unencrypted())
            self._initial = prefer_password(given, (NO_PASSWORD,) if is_first else stored.passwords)

    def current(self) -> tuple[bytes, ...]:
        return self._initial

    def keep(self, passwords: Sequence[bytes]) -> None:
        """Write the passwords durably, unless the file has them. Raises OSError."""
        self._write(tuple(passwords), self._begun)

    def update_source(self, password: bytes, passwords: tuple[bytes, ...]) -> tuple[bytes, ...]:
        """Record the Secret's password. Returns what replaces the router's `passwords`. Raises OSError."""
        begun = self._begun if password == self.source else _hash_passwords((password,))
        if begun != self._begun:
            passwords = prefer_password(password, passwords or (NO_PASSWORD,))
            self._write(passwords, begun)
        self.source = password
        return passwords

    def _write(self, passwords: tuple[bytes, ...], begun: str) -> None:
        # Until all nodes have the password, one that is rolled back must start as it ran before: without it.
        is_optional = self._is_optional or NO_PASSWORD in passwords
        content = _Content(passwords, begun, _OPTIONAL if is_optional else _REQUIRED, is_cleartext=self.is_cleartext)
        if content != self._stored:
            _write_content(self.path, content)
        self._stored, self._begun = content, begun


def store_generated_password(state: str, password: bytes) -> None:
    """Store the password of a first host, before its state exists. Raises OSError."""
    os.makedirs(os.path.dirname(state) or ".", PRIVATE_DIRECTORY, exist_ok=True)
    _write_content(Path(f"{state}.passwords"), _Content((password,), secret=_GENERATED))


def read_generated_passwords(state: str) -> tuple[bytes, ...]:
    """The generated password or its successors; none after a start without them. Raises PasswordError."""
    stored = _read_content(Path(f"{state}.passwords"))
    return stored.passwords if stored.secret == _GENERATED and not stored.is_overridden else ()


def read_newest_password(state: str) -> bytes | None:
    """The newest password that a router stored there; None if there is none. Raises PasswordError."""
    return next(iter(_read_content(Path(f"{state}.passwords")).passwords), None)


def read_used_password(state: str) -> bytes | None:
    """Like `read_newest_password`, but None if the last router did not use it."""
    stored = _read_content(Path(f"{state}.passwords"))
    return None if stored.is_overridden else next(iter(stored.passwords), None)


def _read_content(path: Path) -> _Content:
    try:
        document = json.loads(path.read_bytes())
        passwords = tuple(b64decode(password) for password in document["passwords"])
        secret = str(document.get("secret", ""))
        return _Content(passwords, str(document["begun"]), secret, "overridden" in document, "cleartext" in document)
    except FileNotFoundError:
        return _Content()
    except OSError as error:
        raise PasswordError(f"unable to read {path}: {error.strerror}") from error
    except ValueError, KeyError, TypeError:
        raise PasswordError(f"{path} is damaged: remove it, and start with the mesh's newest password") from None


def _write_content(path: Path, content: _Content) -> None:
    document = {"begun": content.begun, "passwords": [b64encode(password).decode() for password in content.passwords]}
    optional = {"secret": content.secret, "overridden": content.is_overridden, "cleartext": content.is_cleartext}
    # A fixed name that begins with the state file's, so that a leftover is removed with the state.
    temporary = f"{path}.new"
    write_new(temporary, json.dumps(document | {key: value for key, value in optional.items() if value}).encode())
    rename_durably(temporary, path)


def _hash_passwords(passwords: Sequence[bytes]) -> str:
    """Hash a list of passwords. The hash is slow to compute, so that they are hard to guess from it."""
    joined = b"".join(len(password).to_bytes(4, "big") + password for password in passwords)
    return hashlib.scrypt(joined, salt=b"weave", n=1 << 12, r=8, p=1, dklen=16).hex()
