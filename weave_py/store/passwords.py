"""Stores the passwords that a running router received, beside its state and readable only by root.

`begun` in the file is a hash of the password from which the stored ones descend. It distinguishes a password that the
operator has changed from one that is only stale, because the mesh has rotated since.
"""

import contextlib
import hashlib
import json
from base64 import b64decode, b64encode
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from linux.files import rename_durably, write_new
from mesh.base.config import NO_PASSWORD, prefer_password
from weave_py.config.passwords import PasswordError

# Values of `secret` in the file: whether the passwords stay in use if the Secret is gone at the next start.
_REQUIRED, _OPTIONAL = "required", "optional"


class _Content(NamedTuple):
    """The file's content. `secret` is empty unless its router followed a Kubernetes Secret.

    `is_overridden` means that the last router was started with another password.
    """

    passwords: tuple[bytes, ...] = ()
    begun: str = ""
    secret: str = ""
    is_overridden: bool = False


class PasswordFile:
    """The password file beside a state file. `given` are those from the command line, a file or the environment.

    The stored passwords are used as long as the router is started with the same password as before, or with one of
    them. Any other password is the operator's new choice and overrides them. They stay, since it may be a mistake.
    """

    def __init__(self, state: str, given: Sequence[bytes]) -> None:
        self.path = Path(f"{state}.passwords")
        self._given = tuple(given)

    def current(self) -> tuple[bytes, ...]:
        """The passwords to start with, the preferred one first. Raises PasswordError if the file cannot be read."""
        if not self._given:
            return ()
        stored, begun, *_ = _read_content(self.path)
        # Only a router that follows a Secret ends the acceptance of unencrypted connections by itself.
        stored = tuple(filter(None, stored))
        valid = stored and (begun == _hash_passwords(self._given) or set(self._given) <= set(stored))
        return stored if valid else self._given

    def record_use(self, passwords: Sequence[bytes]) -> None:
        """Note whether a router that starts with these passwords uses the stored ones. A full disk is no error."""
        with contextlib.suppress(PasswordError, OSError):
            stored = _read_content(self.path)
            if stored.passwords and (is_overridden := stored.passwords[0] not in passwords) != stored.is_overridden:
                _write_content(self.path, stored._replace(is_overridden=is_overridden))

    def keep(self, passwords: Sequence[bytes]) -> None:
        """Write the passwords durably. Raises OSError."""
        _write_content(self.path, _Content(tuple(passwords), _hash_passwords(self._given)))


class SecretPasswordFile(PasswordFile):
    """The password file of a router that follows a Kubernetes Secret. Raises PasswordError if it cannot be read.

    `given` is the Secret's password at the container's start, or empty. A changed one is added to the stored ones,
    which peers may still need. Without one, the stored ones stay in use, unless the last router ran with `optional`.
    `was_unencrypted` is asked if nothing is stored. `source` is the last password that the Secret had, or empty if
    this process has seen none.
    """

    def __init__(self, state: str, given: bytes, *, optional: bool, was_unencrypted: Callable[[], bool]) -> None:
        super().__init__(state, (given,) if given else ())
        self.source = given
        self._mode = _OPTIONAL if optional else _REQUIRED
        self._stored = stored = _read_content(self.path)
        self._begun = _hash_passwords((given,)) if given else ""
        if not given:
            is_required = stored.secret == _REQUIRED and any(stored.passwords)
            self._initial, self._begun = (stored.passwords, stored.begun) if is_required else ((), "")
        elif stored.begun == self._begun or (not stored.secret and given in stored.passwords):
            self._initial = stored.passwords
        else:
            # Peers of a mesh that was unencrypted may not have the password yet.
            is_first = not stored.passwords and (bool(stored.secret) or was_unencrypted())
            self._initial = prefer_password(given, (NO_PASSWORD,) if is_first else stored.passwords)

    def current(self) -> tuple[bytes, ...]:
        return self._initial

    def keep(self, passwords: Sequence[bytes]) -> None:
        """Write the passwords durably, unless the file has them. Raises OSError."""
        content = _Content(tuple(passwords), self._begun, self._mode)
        if content != self._stored:
            _write_content(self.path, content)
            self._stored = content

    def update_source(self, password: bytes, passwords: tuple[bytes, ...]) -> tuple[bytes, ...]:
        """Record the Secret's password. Returns what replaces the router's `passwords`. Raises OSError."""
        begun = self._begun if password == self.source else _hash_passwords((password,))
        if begun != self._begun:
            passwords = prefer_password(password, passwords or (NO_PASSWORD,))
            content = _Content(passwords, begun, self._mode)
            _write_content(self.path, content)
            self._stored, self._begun = content, begun
        self.source = password
        return passwords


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
        return _Content(passwords, str(document["begun"]), str(document.get("secret", "")), "overridden" in document)
    except FileNotFoundError:
        return _Content()
    except OSError as error:
        raise PasswordError(f"unable to read {path}: {error.strerror}") from error
    except (ValueError, KeyError, TypeError):
        raise PasswordError(f"{path} is damaged: remove it, and start with the mesh's newest password") from None


def _write_content(path: Path, content: _Content) -> None:
    document = {"begun": content.begun, "passwords": [b64encode(password).decode() for password in content.passwords]}
    optional = {"secret": content.secret, "overridden": content.is_overridden}
    # A fixed name that begins with the state file's, so that a leftover is removed with the state.
    temporary = f"{path}.new"
    write_new(temporary, json.dumps(document | {key: value for key, value in optional.items() if value}).encode())
    rename_durably(temporary, path)


def _hash_passwords(passwords: Sequence[bytes]) -> str:
    """Hash a list of passwords. The hash is slow to compute, so that they are hard to guess from it."""
    joined = b"".join(len(password).to_bytes(4, "big") + password for password in passwords)
    return hashlib.scrypt(joined, salt=b"weave", n=1 << 12, r=8, p=1, dklen=16).hex()
